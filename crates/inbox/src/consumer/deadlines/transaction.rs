//! The consumer's transactions. Each of the library's waits in them has a deadline.
//!
//! A handler's transaction has a cursor and a savepoint with the name `postrider_guard`. A commit fails until the cursor
//! is closed. Both exist only in the consumer's transaction, so they also reveal that a handler has replaced it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::select;

use super::connections::Connections;
use super::judge::Phase;
use super::watch::Watch;
use crate::consumer::database::driver::{Answer, Ending, RawTransaction, Row};
use crate::consumer::errors::{
    BoxError, UNDEFINED_FUNCTION, is_disconnect, is_invalid, is_locked, is_timeout, sqlstate,
};
use crate::consumer::event::Event;
use crate::consumer::handle_error::HandleError;
use crate::inbox::Parameters;
use crate::routing::on_primary;

const GIVEN_UP: &str =
    "sqlx has rolled the transaction back, because a nested `begin` failed or was cancelled";

/// What has become of the consumer's transaction when a handler fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Open,
    /// The handler has committed or rolled back.
    Ended,
    /// The driver has rolled back, or is about to. `Loan::verify` finds out which.
    GivenUp,
    Lost,
    /// The handler has exceeded `handle_limit`. The end of the loan closes the connection.
    TimedOut,
}

/// What the transactions of a loan have done to its connection.
pub(crate) struct Usage<'a> {
    pub(crate) connections: &'a Connections,
    pub(crate) watch: Watch<'a>,
    /// The ticket of the latest transaction, if it has fetched one.
    ticket: Mutex<Option<String>>,
    /// A transaction has begun, and the server has not confirmed its end.
    is_open: AtomicBool,
    /// A statement has failed for a reason that can lie in the session, so a new one may do better.
    is_suspect: AtomicBool,
}

impl<'a> Usage<'a> {
    pub(crate) fn new(connections: &'a Connections) -> Self {
        Self {
            connections,
            watch: connections.waits.watch(),
            ticket: Mutex::default(),
            is_open: AtomicBool::new(false),
            is_suspect: AtomicBool::new(false),
        }
    }

    /// Notes that a transaction is about to begin.
    pub(crate) fn on_begin(&self) {
        self.watch.restart();
        self.set_ticket(None);
        self.is_open.store(true, Ordering::Relaxed);
    }

    pub(crate) fn ticket(&self) -> Option<String> {
        self.ticket.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_ticket(&self, ticket: Option<String>) {
        *self.ticket.lock().unwrap_or_else(PoisonError::into_inner) = ticket;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    pub(crate) fn is_reusable(&self) -> bool {
        !self.is_open() && !self.is_suspect.load(Ordering::Relaxed)
    }

    pub(crate) async fn wait<T>(&self, phase: Phase, answer: Answer<'_, T>) -> Result<T, BoxError> {
        self.watch.wait(phase, answer).await.inspect(|_| self.watch.note_answer())
    }
}

/// If a transaction is dropped without being ended, its connection is closed at the end of the loan.
pub(crate) struct Transaction<'a> {
    raw: Box<dyn RawTransaction + 'a>,
    usage: &'a Usage<'a>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(raw: Box<dyn RawTransaction + 'a>, usage: &'a Usage<'a>) -> Self {
        Self { raw, usage }
    }

    pub(crate) async fn query(
        &mut self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Option<Row>, BoxError> {
        self.usage.wait(Phase::Library, self.raw.query(&on_primary(statement), parameters)).await
    }

    pub(crate) async fn query_one(
        &mut self,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Row, BoxError> {
        Ok(self.query(statement, parameters).await?.ok_or("the inbox has returned no row")?)
    }

    /// Runs statements that have no parameters and return no rows.
    pub(crate) async fn execute(&mut self, statements: &str) -> Result<(), BoxError> {
        self.usage.wait(Phase::Library, self.raw.execute(statements)).await
    }

    /// Stores the transaction's [ticket](super::ticket), with which the commit may outlast the deadline.
    pub(crate) fn keep_ticket(&self, ticket: &str) {
        self.usage.set_ticket(Some(ticket.to_owned()));
    }

    /// Calls the handler. The caller limits its time.
    pub(crate) async fn handle(&mut self, event: &Event) -> Result<(), HandleError> {
        let (usage, ticket) = (self.usage, self.usage.ticket());
        let restart = async {
            usage.connections.wait_until_restarted(ticket.as_deref()?).await;
            Some(())
        };
        select! {
            biased;
            result = self.raw.handle(event) => result?,
            Some(()) = restart => {
                usage.watch.abort();
                return Err(HandleError::transient("the database server has restarted or failed over"));
            }
        }
        if self.raw.is_given_up() { Err(HandleError::transient(GIVEN_UP)) } else { Ok(()) }
    }

    pub(crate) async fn commit(self) -> Result<(), BoxError> {
        self.end(Ending::Commit).await
    }

    pub(crate) async fn roll_back(self) -> Result<(), BoxError> {
        self.end(Ending::Rollback).await
    }

    /// Rolls back after one of the library's statements has failed, and returns that error.
    pub(crate) async fn fail(self, error: BoxError) -> BoxError {
        let is_about_others = is_locked(&*error) || is_timeout(&*error);
        if !(is_invalid(&*error) || is_about_others || sqlstate(&*error) == UNDEFINED_FUNCTION) {
            self.usage.is_suspect.store(true, Ordering::Relaxed);
        }
        if !is_disconnect(&*error) {
            self.abort().await;
        }
        error
    }

    /// Rolls back. If that fails, the connection is closed, which also ends the transaction.
    pub(crate) async fn abort(self) {
        let _ = self.roll_back().await;
    }

    /// Commits a handler's transaction.
    pub(crate) async fn commit_guarded(mut self) -> Result<(), (BoxError, State)> {
        let Err(error) = self.send_end(Some("close postrider_guard"), Ending::Commit).await else {
            self.dismiss();
            return Ok(());
        };
        let state = if matches!(sqlstate(&*error), "34000" | "25P02") {
            // The cursor is missing, or the transaction has failed, so the commit was not reached.
            self.roll_back_guarded().await
        } else if is_disconnect(&*error) {
            State::Lost
        } else {
            self.abort().await;
            State::Open
        };
        Err((error, state))
    }

    /// Rolls back a handler's transaction, and returns the state in which the handler left it.
    pub(crate) async fn roll_back_guarded(mut self) -> State {
        if self.raw.is_given_up() {
            return State::GivenUp;
        }
        match self.send_end(Some("rollback to savepoint postrider_guard"), Ending::Rollback).await {
            Ok(()) => {
                self.dismiss();
                State::Open
            }
            Err(error) if matches!(sqlstate(&*error), "25P01" | "3B001") => {
                self.abort().await;
                State::Ended
            }
            Err(_) => State::Lost,
        }
    }

    async fn end(mut self, ending: Ending) -> Result<(), BoxError> {
        self.send_end(None, ending).await?;
        self.dismiss();
        Ok(())
    }

    async fn send_end(&mut self, check: Option<&str>, ending: Ending) -> Result<(), BoxError> {
        let (usage, end) = (self.usage, self.raw.end(check, ending));
        let (Ending::Commit, Some(ticket)) = (ending, usage.ticket()) else {
            return usage.wait(Phase::Library, end).await;
        };
        usage.watch.wait_for_commit(end, usage.connections.wait_until_ended(&ticket)).await?;
        usage.watch.note_answer();
        Ok(())
    }

    fn dismiss(self) {
        self.raw.dismiss();
        self.usage.is_open.store(false, Ordering::Relaxed);
    }
}
