//! The nine safety rules, which docs/postgresql-design.md explains. Tests switch each one off to
//! show what it prevents; in the program they always hold.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    AcknowledgeWholeRecords,
    TwoCopies,
    OnePrimaryOfOneSystem,
    TimelineExtendsOurs,
    SameTail,
    OneSession,
    CheckRecords,
    KeepAcknowledged,
    ServeWholeRecords,
}

impl Rule {
    #[cfg(not(test))]
    pub(crate) const fn holds(self) -> bool {
        true
    }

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
            assert!(is_safe(), "the promise is broken");
            SWITCHED_OFF.set(Some(self));
            assert!(!is_safe(), "the scenario does not depend on {self:?}");
            SWITCHED_OFF.set(None);
        }
    }
}
