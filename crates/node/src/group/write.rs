//! The path of a write through a node: into its own log if it is the primary, and else to the primary.
//!
//! A task's future is copied and touched for every write, so the usual one on the primary has a
//! small future, and needs no runtime. Forwarding, timers and retries are boxed.

use std::pin::pin;
use std::sync::Arc;

use outrigger_wal::Epoch;

use super::replica::running::Running;
use super::{NodeRole, Shared, WriteError, WriteOptions, Written};
use crate::handle::{Owner, write_with_retries};
use crate::process::on_runtime;
use crate::state_machine::ReplicatedState;
use crate::state_machine::write::{Attempt, Logged, Origin, Wait, Write, admit_command};

/// An attempt on this node as the primary, which may have ended already.
type LocalAttempt<S> = Result<
    (Arc<Running<S>>, Logged<<S as ReplicatedState>::Reply>),
    Attempt<<S as ReplicatedState>::Reply>,
>;

impl<S: ReplicatedState> Shared<S> {
    /// A guard passes its epoch as `only_in`. Its write is never forwarded, because the caller
    /// decided on it as the primary of that epoch.
    pub(super) async fn write(
        &self,
        command: S::Command,
        options: &WriteOptions,
        only_in: Option<&Epoch>,
    ) -> Result<Written<S::Reply>, WriteError> {
        if options.waits_for_local_apply && self.local.status.borrow().role == NodeRole::Witness {
            let reason = "this node is a witness, which applies no commands".to_owned();
            return Err(WriteError::NotWritten { reason });
        }

        let config = &self.local.config;
        let (command, permit) =
            admit_command::<S>(command, config.max_command_bytes, &self.local.writes)?;
        let own = || Write {
            command: &command,
            name: options.name,
            origin: Origin::Own,
            permit: &permit,
        };
        let wait = Wait::new(config.sync_level, config.write_timeout, options.execution);

        let mut first = self.append_here(own(), options, only_in, &wait);
        if let Some(Ok((running, logged))) = &mut first {
            match running.reply_soon(logged, &wait).await {
                Some(Attempt::Replied(reply, token)) => return Ok(Written { reply, token }),
                Some(other) => first = Some(Err(other)),
                None => {}
            }
        }

        Box::pin(async {
            let rest = self.keep_writing(first.take(), own(), options, only_in, wait);
            let outcome = on_runtime(self.runtime(), pin!(rest)).await;

            // The task that has forwarded the write may not have dropped the permit yet, or may
            // still wait for a primary that was replaced. Only a write in doubt goes on counting.
            if !matches!(outcome, Err(WriteError::InDoubt { .. })) {
                permit.release();
            }
            outcome
        })
        .await
    }

    /// Returns `None` if this node is not the primary, or not in that epoch.
    fn append_here(
        &self,
        write: Write<'_>,
        options: &WriteOptions,
        only_in: Option<&Epoch>,
        wait: &Wait,
    ) -> Option<LocalAttempt<S>> {
        let running = self.running()?;
        let epoch = running.serving_epoch().filter(|it| only_in.is_none_or(|only| only == it))?;
        let logged = running.append(epoch, write, options.required_version, wait.deadline);
        Some(logged.map(|logged| (running, logged)))
    }

    async fn keep_writing(
        &self,
        mut first: Option<LocalAttempt<S>>,
        write: Write<'_>,
        options: &WriteOptions,
        only_in: Option<&Epoch>,
        wait: Wait,
    ) -> Result<Written<S::Reply>, WriteError> {
        write_with_retries(write.name, wait.deadline, &self.local.writes, || {
            let local = first.take().or_else(|| self.append_here(write, options, only_in, &wait));
            async move {
                match local {
                    Some(Ok((running, logged))) => return Ok(running.reply(logged, wait).await),
                    Some(Err(attempt)) => return Ok(attempt),
                    None if only_in.is_some() => return Err(WriteError::EpochEnded),
                    None => {}
                }
                if let Err(error) = self.check_open() {
                    return Err(WriteError::Closed { reason: error.to_string() });
                }

                let attempt = self.forward_write(write, *options, wait.deadline).await;
                if options.waits_for_local_apply
                    && let Attempt::Replied(_, token) = attempt
                {
                    Box::pin(self.wait_for_local_apply(token, wait.deadline)).await?;
                }
                Ok(attempt)
            }
        })
        .await
    }
}
