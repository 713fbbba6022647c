//! What holds after every step of the coordinator.
//!
//! This file checks how the parts relate to each other; each part checks its own fields. Another
//! thread may apply records to the catalog at any time, so a check may rely only on those facts
//! about the catalog that later records cannot undo.

use super::Coordinator;
use crate::catalog::CatalogState;

impl Coordinator {
    /// Checks the coordinator's own state. [`Coordinator::step`] does so in debug builds.
    ///
    /// # Panics
    /// Panics if an invariant is broken, which is a bug whatever the input was.
    pub fn check_invariants(&self) {
        self.connections.check_invariants(&self.catalog);
        self.reports.check_invariants(&self.connections);
        self.records.check_invariants(self.catalog.epoch_number());
        self.batches.check_invariants(&self.records);
        self.operations.check_invariants(&self.batches);

        assert!(
            self.is_unsettled
                || self.step_downs.deadline().is_none_or(|deadline| self.now < deadline),
            "a forced promotion still waits after its deadline"
        );

        if self.serving().is_none() {
            assert!(self.connections.is_empty(), "a standby has admitted a peer");
            assert_eq!(self.records.count(|_| true), 0, "a standby has appended a record");
            assert!(self.detection.deadline().is_none(), "a standby watches an instance");
            assert!(self.agents.deadline().is_none(), "a standby gives orders to an agent");
            assert!(!self.is_stopping_cluster, "a standby stops the cluster");
        }
    }

    /// Checks the tables of the catalog. This is for simulations, in which every checkpoint was
    /// written by this code; a catalog from a real disk may contain anything.
    ///
    /// # Panics
    /// Panics if the tables contradict each other.
    pub fn check_catalog_invariants(&self) {
        let inconsistency = self.catalog.read(CatalogState::find_inconsistency);
        assert_eq!(inconsistency, None, "the catalog is inconsistent");
    }
}
