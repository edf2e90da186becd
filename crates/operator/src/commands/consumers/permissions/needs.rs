//! What each RabbitMQ user needs, and the commands that provide it. This module performs no I/O.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZeroU16;

use postrider_config::{Config, Consumer};
use postrider_relay::ShellCommand;

use super::patterns::{Form, Names};

pub(super) const KINDS: [&str; 3] = ["configure", "write", "read"];

/// The needs of one user.
#[derive(Default)]
pub(super) struct Needs {
    /// For each of [`KINDS`].
    pub(super) names: [Vec<Names>; 3],
    /// The configuration names the user. Other users get permissions only if they exist.
    pub(super) is_required: bool,
}

/// Who does what.
pub(super) struct Users<'a> {
    pub(super) relay: Option<&'a str>,
    pub(super) operators: &'a [String],
    /// The user who declares and binds the queues.
    pub(super) declarer: Option<&'a str>,
}

pub(super) fn by_user(config: &Config, users: &Users<'_>) -> BTreeMap<String, Needs> {
    let mut all = BTreeMap::<String, Needs>::new();
    // An operator binds and unbinds queues with `consumers start` and `consumers forget`.
    for user in users.declarer.into_iter().chain(users.operators.iter().map(String::as_str)) {
        all.entry(user.to_owned()).or_default().declare(config);
    }
    if let Some(user) = users.relay {
        all.entry(user.to_owned()).or_default().is_required = true;
    }
    for user in users.relay.into_iter().chain(users.operators.iter().map(String::as_str)) {
        all.entry(user.to_owned()).or_default().operate(config);
    }
    for consumer in &config.consumers {
        if let Some(user) = &consumer.rabbitmq_user {
            let needs = all.entry(user.clone()).or_default();
            needs.is_required = true;
            needs.names[2].push(queues(consumer, Form::Exact, Form::Partitions));
        }
    }
    all
}

/// The names of a consumer's queues in the first form, or in the second if it has partitions.
fn queues(consumer: &Consumer, single: Form, partitioned: Form) -> Names {
    let partitions = consumer.partitions.map_or(0, NonZeroU16::get);
    Names {
        stem: consumer.queue.clone(),
        form: if partitions == 0 { single } else { partitioned },
        partitions,
    }
}

impl Needs {
    /// Publishing, and the commands, which replay to the queues, count their messages and read their parking queues.
    fn operate(&mut self, config: &Config) {
        let [configure, write, read] = &mut self.names;
        for name in config.exchanges().flatten().filter(|name| !name.is_empty()) {
            write.push(Names::exactly(name));
            configure.extend(config.rabbitmq.declare.then(|| Names::exactly(name)));
        }
        write.push(Names::exactly("amq.default"));
        if config.canary.every.is_some() {
            let queue = Names::exactly(&format!("postrider.canary.{}", config.postgres.slot));
            configure.push(queue.clone());
            read.push(queue);
        }
        for consumer in &config.consumers {
            if write.contains(&queues(consumer, Form::Everything, Form::Everything)) {
                continue;
            }
            // Counting a queue's messages takes a passive declaration, for which RabbitMQ requires some permission on the name since
            // 4.2.7 and 4.3.1. This one gives no access to the messages. The commands look for the queue and then for its partitions.
            write.push(queues(consumer, Form::OrPartitions, Form::OrPartitionsAndExchange));
            read.push(queues(consumer, Form::Parked, Form::ParkedPartitions));
        }
    }

    /// Declaring a queue with a dead-letter exchange takes read on the queue and write on that exchange. Binding takes read on
    /// the source and write on the destination.
    fn declare(&mut self, config: &Config) {
        for consumer in &config.consumers {
            for names in &mut self.names {
                names.push(queues(consumer, Form::Everything, Form::Everything));
            }
            let [configure, write, read] = &mut self.names;
            let exchange =
                Names::exactly(consumer.exchange.as_deref().unwrap_or(config.rabbitmq.fixed_exchange()));
            configure.extend(config.rabbitmq.declare.then(|| exchange.clone()));
            write.push(Names::exactly("amq.default"));
            read.push(exchange);
        }
    }

    /// A command that adds to the present permissions, whatever they are. `set_permissions` would replace them.
    pub(super) fn adding_command(&self, vhost: &str, user: &str) -> String {
        let [configure, write, read] = self.names.each_ref().map(|names| {
            let mut patterns: Vec<_> = names.iter().map(|names| erlang(&names.pattern())).collect();
            patterns.sort();
            patterns.dedup();
            patterns.join(", ")
        });
        let guard = if self.is_required { "" } else { "element(1, M:lookup_user(U)) =:= ok andalso " };
        let program = format!(
            "M = rabbit_auth_backend_internal, U = {}, V = {}, \
             Add = fun(Kind, New) -> \
             Old = proplists:get_value(Kind, lists:append(M:list_user_vhost_permissions(U, V)), <<>>), \
             Missing = [N || N <- New, string:find([$|, Old, $|], <<$|, N/binary, $|>>) =:= nomatch], \
             iolist_to_binary(lists:join($|, [Old || Old =/= <<>>] ++ Missing)) end, \
             {guard}M:set_permissions(U, V, Add(configure, [{configure}]), Add(write, [{write}]), Add(read, [{read}]), <<\"postrider\">>).",
            erlang(user),
            erlang(vhost)
        );
        ShellCommand::new("rabbitmqctl eval").argument(&program).to_string()
    }
}

/// Formats text as a binary of Erlang.
fn erlang(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        match byte {
            b'\\' => escaped.push_str(r"\\"),
            b' '..=b'~' if !b"\"'".contains(&byte) => escaped.push(byte.into()),
            _ => write!(escaped, r"\x{byte:02x}").expect("writing to a String cannot fail"),
        }
    }
    format!("<<\"{escaped}\">>")
}
