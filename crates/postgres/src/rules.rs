//! The safety rules, which docs/design/postgresql.md explains. Tests switch each one off to
//! show what it prevents; in the program they always hold.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    /// Acknowledge only up to the end of the last whole record.
    AcknowledgeWholeRecords,
    /// Accept one system id, and no server that is in recovery.
    OnePrimaryOfOneSystem,
    /// Accept only a server whose timelines equal ours up to the end of our log.
    TimelineExtendsOurs,
    /// Accept only a server that reaches the end of our log, and has the same bytes before it.
    SameTail,
    /// Let only the latest connection append, and keep a fenced server out.
    OneSession,
    /// Always record a weaker guarantee, however late it arrives, but any other only if it is the
    /// latest report.
    WeakerGuaranteeWins,
    /// Rely on the guarantee only from the position at which a node that is still running began to
    /// observe the source.
    Watched,
    /// After the loss of a majority, trust neither the fence nor the end of the log.
    NewGeneration,
    /// Check each page header, and each record's checksum and link.
    CheckRecords,
    /// Append only at the next position, and trim nothing that waits for the archive.
    KeepAcknowledged,
    /// Within the budget, trim only what every listed server has.
    KeepForStandbys,
    /// At the budget, stop receiving rather than discard log that a listed server lacks.
    WaitForStandbys,
    /// Send a standby no part of an unfinished record.
    ServeWholeRecords,
}

impl Rule {
    #[cfg(not(test))]
    pub(crate) const fn holds(self) -> bool {
        true
    }

    /// Fails with `refusal` unless `condition` is true or a test has switched this rule off.
    pub(crate) fn require<E>(self, condition: bool, refusal: E) -> Result<(), E> {
        if condition || !self.holds() { Ok(()) } else { Err(refusal) }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::Rule;

    thread_local!(static SWITCHED_OFF: Cell<Option<Rule>> = const { Cell::new(None) });

    impl Rule {
        pub(crate) fn holds(self) -> bool {
            SWITCHED_OFF.get() != Some(self)
        }

        /// Asserts that the scenario returns `true` with this rule, and `false` without it.
        #[track_caller]
        pub(crate) fn decides(self, is_safe: impl Fn() -> bool) {
            assert!(is_safe(), "the guarantee is broken");
            SWITCHED_OFF.set(Some(self));
            assert!(!is_safe(), "the scenario does not depend on {self:?}");
            SWITCHED_OFF.set(None);
        }
    }
}
