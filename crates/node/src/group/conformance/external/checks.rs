//! The rules of [`ExternalStateMachine`] that can be checked without a node.
//!
//! Each check relies on those before it, so that its message can blame one method. A message begins
//! with the rule that was broken, and ends with the evidence.

use std::fmt::Debug;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use outrigger_replica::FingerprintJob;

use super::lab::{Lab, Value, failed};
use crate::ExternalStateMachine;
use crate::group::conformance::{Verdict, join};

/// The pause after each command that runs beside a `save`. It limits their number.
const PACE: Duration = Duration::from_micros(50);

impl<M, T> Lab<'_, M, T>
where
    M: ExternalStateMachine<Reply: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    pub(super) fn check_all(&self) -> Verdict {
        self.check_arguments()?;
        self.check_determinism()?;
        self.check_is_empty()?;
        self.check_reset()?;
        self.check_restore_into_new_value()?;
        self.check_capture()?;
        self.check_save_beside_apply()?;
        self.check_restore_into_used_value()?;
        self.check_own_snapshot()?;
        self.check_repeated_restores()?;
        self.check_fingerprints()
    }

    /// The other checks prove nothing if all values look alike.
    fn check_arguments(&self) -> Verdict {
        let value = self.value_at(0)?;
        let other = self.value_at(0)?;
        let new = (self.observe)(&other.machine);

        let mut has_changed = false;
        for number in 1..=self.commands.len() as u64 {
            let (_, data) = self.step(&value, number)?;
            has_changed |= data != new;
            if (self.observe)(&other.machine) != new {
                return Err(format!(
                    "`open` must return values that share no data, and `observe` must depend on the \
                     data alone: command {number} on one value has changed what another one shows"
                )
                .into());
            }
        }

        if !has_changed {
            return Err("`commands` must change the data, and `observe` must show that".into());
        }
        Ok(())
    }

    fn check_determinism(&self) -> Verdict {
        for at in self.positions() {
            let standard = self.standard_at(at)?;
            let rule = "`apply` must not depend on a clock, random numbers or the order of a \
                        `HashMap`, and neither must `observe`";
            self.expect(&self.value_at(at)?, &standard, "a value with the same commands", rule)?;
        }

        let mut value = self.value_at(0)?;
        value.is_replaying = true;
        let rule = "neither the data nor the reply may depend on `ApplyContext::is_replay`";
        self.expect(&value, &self.standard_at(0)?, "a value that replays its commands", rule)
    }

    /// A node takes over an empty value without resetting it.
    fn check_is_empty(&self) -> Verdict {
        if !self.value_at(0)?.is_empty()? {
            return Err("`is_empty` must be true for a new value, or no node accepts it".into());
        }

        let standard = self.standard_at(0)?;
        for past in self.pasts() {
            let value = self.value_with(past)?;
            if value.is_empty()? {
                let rule = "`is_empty` must be false unless the value behaves like a new one";
                self.expect(
                    &value,
                    &standard,
                    format_args!("{past} and claims to be empty"),
                    rule,
                )?;
            }
        }
        Ok(())
    }

    fn check_reset(&self) -> Verdict {
        let rule = "`reset` must remove all data, also from caches, indexes, counters and files";
        for past in self.pasts() {
            for start in self.starts_after(0, past) {
                let value = self.value_with(past)?;
                value.reset()?;
                let is_empty = value.is_empty()?;

                let standard = self.behavior(&self.value_at(0)?, start)?;
                self.expect(&value, &standard, format_args!("{past} and was then reset"), rule)?;
                if !is_empty {
                    return Err(format!("`is_empty` must be true after a `reset` of {past}").into());
                }
            }
        }
        Ok(())
    }

    fn check_restore_into_new_value(&self) -> Verdict {
        for at in self.positions() {
            let standard = self.standard_at(at)?;
            let snapshot = self.snapshot_at(at)?;
            let what = format!("a new value that has restored the snapshot after command {at}");

            let value = self.value_at(0)?;
            value.restore(&snapshot)?;
            snapshot.expect_unchanged("`restore`")?;

            let rule = "`save` must write all that commands depend on, and `restore` must read it \
                        and rebuild what is derived from it";
            self.expect(&value, &standard, &what, rule)?;
            snapshot.expect_unchanged("a command after `restore`")?;
            drop(value);

            let value = self.value_at(0)?;
            value.restore(&snapshot)?;
            drop(snapshot);

            let rule = "`restore` must read, copy or link all that it needs, because its directory \
                        is removed later";
            self.expect(&value, &standard, &what, rule)?;
        }
        Ok(())
    }

    /// Applies a whole round of commands between `capture` and `save`.
    pub(super) fn check_capture(&self) -> Verdict {
        for at in self.positions() {
            let value = self.value_at(at)?;
            let standard = self.standard_at(at)?;
            let dir = self.scratch()?;
            let path = dir.path().to_owned();

            let rule = "`capture`, `save` and `verify` must not change the value";
            let snapshot = self.across_commands(
                "a capture",
                || Ok(value.machine.capture(&path).map_err(failed("capture"))?),
                || self.expect(&value, &standard, "a value that was captured", rule),
                |capture| value.save(capture, dir),
            )?;

            let later = self.standard_at(at + self.commands.len() as u64)?;
            self.expect(&value, &later, "a value that has saved an earlier capture", rule)?;
            snapshot.expect_unchanged("a command after `save`")?;

            let restored = self.value_at(0)?;
            restored.restore(&snapshot)?;
            let rule = "`capture` must take data that later commands do not change, and `save` must \
                        write only that";
            let what = format_args!("the snapshot that was captured after command {at}");
            self.expect(&restored, &standard, what, rule)?;
        }
        Ok(())
    }

    /// Applies commands for as long as `save` and `verify` run. How they interleave is up to the
    /// scheduler, so this check may miss a fault, but never invents one.
    pub(super) fn check_save_beside_apply(&self) -> Verdict {
        let rule = "`save` and `verify` must work while commands go on, and must not disturb them";
        for at in self.positions() {
            let value = self.value_at(at)?;
            let dir = self.scratch()?;
            let (captured, has_captured) = channel::<()>();

            let mut end = at;
            let saved = thread::scope(|scope| {
                let saver = scope.spawn(|| {
                    let capture = value.machine.capture(dir.path()).map_err(failed("capture"));
                    drop(captured);
                    value.save(capture?, dir)
                });

                has_captured.recv().ok();
                while !saver.is_finished() {
                    end += 1;
                    self.step(&value, end)?;
                    thread::sleep(PACE);
                }
                join(saver)
            });
            let snapshot = saved.map_err(|error| format!("{rule}: {error}"))?;

            let what = "a value that has applied commands during a save";
            self.expect(&value, &self.standard_at(end)?, what, rule)?;

            let restored = self.value_at(0)?;
            restored.restore(&snapshot)?;
            let what = "a snapshot that was saved during commands";
            self.expect(&restored, &self.standard_at(at)?, what, rule)?;
        }
        Ok(())
    }

    /// A restart takes a value back to an earlier state, and a rebuild to an earlier or a later one.
    fn check_restore_into_used_value(&self) -> Verdict {
        let rule = "`restore` must replace all that the value has held, also in caches, indexes, \
                    counters and files";
        for at in self.positions() {
            let snapshot = self.snapshot_at(at)?;
            for past in self.pasts() {
                let what = format!("{past} and then restored the snapshot after command {at}");
                for start in self.starts_after(at, past) {
                    let value = self.value_with(past)?;
                    let restored = value.restore(&snapshot);
                    restored.map_err(|error| format!("{rule}: in {what}, {error}"))?;

                    let standard = self.behavior(&self.value_at(at)?, start)?;
                    self.expect(&value, &standard, &what, rule)?;
                }
            }
        }
        Ok(())
    }

    /// A node that starts restores the snapshot that it has saved itself, whose files may be hard
    /// links to those that `restore` replaces.
    fn check_own_snapshot(&self) -> Verdict {
        for at in self.positions() {
            let value = self.value_at(at)?;
            let snapshot = self.save(&value)?;

            let restored = value.restore(&snapshot);
            snapshot.expect_unchanged("`restore` on the value that has saved it")?;
            restored?;

            value.reset()?;
            snapshot.expect_unchanged("`reset`")?;
        }
        Ok(())
    }

    /// One value lives through many snapshots and rebuilds.
    fn check_repeated_restores(&self) -> Verdict {
        let value = self.value_at(0)?;
        for at in self.positions().rev() {
            let standard = self.standard_at(at)?;
            self.save(&value)?;
            value.restore(&self.snapshot_at(at)?)?;
            let snapshot = self.save(&value)?;

            let rule = "`restore` must work more than once, and after a `save`";
            let what =
                format_args!("a value that has last restored the snapshot after command {at}");
            self.expect(&value, &standard, what, rule)?;

            let restored = self.value_at(0)?;
            restored.restore(&snapshot)?;
            let rule =
                "`restore` must discard what `capture` and `save` remember of earlier snapshots";
            let what = format_args!("a snapshot that was saved after a restore to command {at}");
            self.expect(&restored, &standard, what, rule)?;
        }
        Ok(())
    }

    fn check_fingerprints(&self) -> Verdict {
        let used = self.value_at(self.commands.len() as u64)?;
        let mut seen: Vec<(u64, T)> = Vec::new();

        for at in self.positions() {
            let value = self.value_at(at)?;
            let Some(hash) = run(fingerprint(&value)?)? else { continue };

            let data = (self.observe)(&value.machine);
            if let Some((_, other)) = seen.iter().find(|(it, other)| *it == hash && *other != data)
            {
                return Err(format!(
                    "`fingerprint` must hash all replicated data: it is the same for {other:?} and \
                     {data:?}"
                )
                .into());
            }
            seen.push((hash, data));

            used.restore(&self.snapshot_at(at)?)?;
            if run(fingerprint(&used)?)? != Some(hash) {
                return Err(format!(
                    "`fingerprint` must depend on the data alone, and not on the value's past, the \
                     order of a `HashMap` or the layout of files: it is different after a restore \
                     of the snapshot after command {at}"
                )
                .into());
            }

            let late_hash = self.across_commands(
                "the job of `fingerprint`",
                || fingerprint(&value),
                || self.behavior(&value, at).map(drop),
                run,
            )?;
            if late_hash != Some(hash) {
                return Err(format!(
                    "`fingerprint` must capture the data before it returns its job: the job that \
                     was made after command {at} has hashed later commands"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Keeps what `take` returns while `apply` runs, and then passes it to `finish`. It is kept on
    /// another thread, which gives it up in the end, because it may be a lock that commands wait for.
    fn across_commands<H, R: Send>(
        &self,
        what: &str,
        take: impl FnOnce() -> Verdict<H> + Send,
        apply: impl FnOnce() -> Verdict,
        finish: impl FnOnce(H) -> Verdict<R> + Send,
    ) -> Verdict<R> {
        let patience = self.patience;
        thread::scope(|scope| {
            let (taken, is_taken) = channel();
            let (applied, is_applied) = channel::<()>();

            let keeper = scope.spawn(move || {
                let held = take()?;
                taken.send(())?;
                if is_applied.recv_timeout(patience) == Err(RecvTimeoutError::Timeout) {
                    return Err(format!(
                        "{what} must not hold a lock that `apply` or `observe` needs: commands have \
                         waited for {patience:?}"
                    )
                    .into());
                }
                finish(held)
            });

            if is_taken.recv().is_ok() {
                apply()?;
            }
            drop(applied);
            join(keeper)
        })
    }
}

fn fingerprint<M: ExternalStateMachine>(value: &Value<M>) -> Verdict<Option<FingerprintJob>> {
    Ok(value.machine.fingerprint().map_err(failed("fingerprint"))?)
}

fn run(job: Option<FingerprintJob>) -> Verdict<Option<u64>> {
    Ok(job.map(FingerprintJob::run).transpose().map_err(failed("fingerprint"))?)
}
