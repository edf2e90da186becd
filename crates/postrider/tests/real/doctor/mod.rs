//! Each `doctor` finding is caused on real servers and must disappear when its fix is applied.

mod broker;
mod checklist;
mod database;
mod documented_fixes;
mod features;
mod fixture;
mod message_ids;
mod new_brokers;
mod obstacles;
mod other_tools;
mod partitions;
mod privileges;
mod queue_settings;
mod server;
mod shared_objects;
