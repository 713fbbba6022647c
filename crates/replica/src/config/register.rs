//! The compare-and-swap register of one shard: its configuration, and the durable floor of each
//! replica.
//!
//! Whether a change is accepted depends only on the register's contents and the proposal, so
//! configuration stores and tests share this code.
//!
//! # Guarantees
//! - A version is never reused for a different configuration.
//! - The register records only changes that the safety rules allow. The primary may change the
//!   recorded set within its epoch (S2, S4), and start a new epoch (S5). The coordinator may
//!   promote a member (S3). An operator may change replicas, addresses and exclusions, and accept
//!   data loss (S10).
//! - A failed member is dropped only from a set of two, and only if `min_in_sync` allows it (S2).
//! - A recorded configuration contains the durable floor of every replica (S6).
//!
//! Production enforces every rule. [`Rules`] exists so that the simulator can leave one out, and
//! prove that it finds the resulting loss.
//!
//! Kafka's controller and the configuration manager of PacificA have the same role.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::{
    AcceptedDataLoss, ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig,
};
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};
use serde::{Deserialize, Serialize};

use crate::rules::{Rule, Rules};

/// The party that requests a change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Initiator {
    /// An instance with a replica. Only the primary may change anything.
    Instance(InstanceId),
    /// The coordinator, which promotes (S3).
    Coordinator,
    /// An operator. Operators add, remove, exclude and readmit replicas, change their addresses,
    /// and accept data loss (S10).
    Operator,
}

/// A replica's report of its durable LSN.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct DurableReport {
    /// The replica that reports.
    pub instance: InstanceId,
    /// The number of the epoch whose history its log follows.
    pub epoch: u64,
    /// The LSN up to which the replica has synced its log.
    pub durable: Lsn,
}

impl DurableReport {
    /// Merges this report with a `later` one of the same replica. The result has the effect of both
    /// in sequence.
    #[doc(hidden)]
    #[must_use]
    pub fn merge(self, later: Self) -> Self {
        if (later.epoch, later.durable) > (self.epoch, self.durable) { later } else { self }
    }
}

/// The reason why the register refuses a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Conflict {
    /// The register is empty, because [`Register::create`] was not called yet.
    #[error("the shard has no configuration yet; initialize its first instance")]
    NotCreated,
    /// [`Register::create`] was called on a register that is not empty.
    #[error("the shard already has a configuration")]
    Exists,
    /// Another change was recorded first.
    #[error("version {} was expected, but version {} is recorded", seen.0, current.0)]
    VersionMoved {
        /// The version that the change is based on.
        seen: ConfigVersion,
        /// The recorded version.
        current: ConfigVersion,
    },
    /// The proposed version does not follow the expected one.
    #[error("version {} does not follow version {}", new.0, seen.0)]
    NotNext {
        /// The version that the change is based on.
        seen: ConfigVersion,
        /// The proposed version.
        new: ConfigVersion,
    },
    /// The change belongs to an epoch that has been superseded.
    #[error("epoch {proposed} is lower than {recorded}")]
    StaleEpoch {
        /// The epoch of the refused configuration.
        proposed: Epoch,
        /// The epoch that the register holds.
        recorded: Epoch,
    },
    /// The proposed epoch has the recorded number, but another nonce. Two primaries have the same
    /// epoch number: this raises an alarm.
    #[error(
        "epoch {proposed} has the number of {recorded}, but another nonce: two primaries \
         share an epoch number"
    )]
    ForeignNonce {
        /// The epoch of the refused configuration.
        proposed: Epoch,
        /// The epoch that the register holds.
        recorded: Epoch,
    },
    /// The new epoch reuses the nonce of the recorded one.
    #[error("a new epoch needs a new nonce")]
    NonceReused,
    /// The requester is not the primary, or names another instance as primary.
    #[error("only the primary may request this change, and only for itself")]
    NotThePrimary,
    /// An operator requested a change that only instances and the coordinator may make.
    #[error(
        "an operator may only add, remove, exclude and readmit replicas, change addresses, and \
         accept data loss"
    )]
    NotAnOperatorChange,
    /// The change names another primary but keeps the epoch, so nothing would fence the old one.
    #[error("a new primary needs a new epoch")]
    PrimaryChangedWithinEpoch,
    /// The promotion would change nothing.
    #[error("instance {to} is already the primary")]
    AlreadyPrimary {
        /// The instance that was to become primary.
        to: InstanceId,
    },
    /// The replica to promote is not in the in-sync set (S3).
    #[error("instance {to} is not in the in-sync set: it may lack committed records")]
    NotInSync {
        /// The instance that was to become primary.
        to: InstanceId,
    },
    /// The in-sync set changed together with the epoch (S3, S5).
    #[error("the in-sync set cannot change together with the epoch")]
    InSyncSetChangedWithEpoch,
    /// No member would be left to hold the commits.
    #[error("the in-sync set cannot be empty")]
    EmptyInSyncSet,
    /// A member would leave a set that does not shrink by itself (S2).
    #[error("instance {instance} stays a member until an operator removes or replaces it")]
    MemberStays {
        /// The member that would leave.
        instance: InstanceId,
    },
    /// The replica is a read replica, is replaced, or would join beside the one that it replaces.
    #[error("instance {instance} may not join the recorded set")]
    MayNotJoin {
        /// The replica that would join.
        instance: InstanceId,
    },
    /// Somebody other than an operator would change how many copies a commit needs.
    #[error("only an operator may change `min_in_sync`")]
    MinInSyncChanged,
    /// The kind of a replica decides whether it is a member, so it changes only in certain ways.
    #[error("this change may not turn instance {instance} from {from:?} into {to:?}")]
    KindChanged {
        /// The replica whose kind would change.
        instance: InstanceId,
        /// Its recorded kind.
        from: ReplicaKind,
        /// The kind that was proposed.
        to: ReplicaKind,
    },
    /// The primary would be no member, although it is part of every majority.
    #[error("the primary must be in the in-sync set")]
    PrimaryNotInSync,
    /// The list of replicas would be reordered, or changed by somebody other than an operator, or
    /// together with an accepted data loss.
    #[error(
        "only an operator may add or remove replicas; they keep their order, and stay as they \
         are when data loss is accepted"
    )]
    ReplicasChanged,
    /// Somebody other than an operator would change where a replica is reached.
    #[error("only an operator may change the addresses of a replica")]
    AddressesChanged,
    /// Somebody other than an operator would exclude or readmit a replica.
    #[error("only an operator may exclude or readmit a replica")]
    ExclusionChanged,
    /// A replica would be excluded while commits still count on it.
    #[error("instance {instance} is the primary or in the in-sync set, so it cannot be excluded")]
    ExcludedInSync {
        /// The replica that was to be excluded.
        instance: InstanceId,
    },
    /// A replica would be removed while commits still count on it.
    #[error("instance {instance} is the primary or in the in-sync set, so it cannot be removed")]
    InUse {
        /// The replica that was to be removed.
        instance: InstanceId,
    },
    /// The accepted data loss was changed by somebody else than an operator, or without a new epoch
    /// for its primary.
    #[error("only an operator may accept data loss, with a new epoch and for the new primary")]
    LossChanged,
    /// After an accepted data loss, only the promoted replica may be in sync. All others are
    /// excluded.
    #[error(
        "after an accepted data loss only instance {to} may be in sync, and all others must \
         be excluded"
    )]
    LossNotExclusive {
        /// The replica whose log is accepted despite the loss.
        to: InstanceId,
    },
    /// The configuration does not list the instance that was to become primary.
    #[error("instance {to} has no replica of this shard")]
    NotAReplica {
        /// The instance that was to become primary.
        to: InstanceId,
    },
    /// The configuration lists an instance more than once, so it could count as several copies.
    #[error("instance {twice} is listed twice")]
    DuplicateInstance {
        /// The repeated id.
        twice: InstanceId,
    },
}

/// The reason why the register ignores a report.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReportError {
    /// There is no configuration, or it does not list the reporting instance.
    #[error("the reporting instance has no replica of this shard")]
    NotAReplica,
    /// The replica has reported a higher epoch before (S6).
    #[error("the report is of epoch {reported}, after one of epoch {floor_epoch}")]
    Stale {
        /// The epoch of this report.
        reported: u64,
        /// The highest epoch that the replica has reported.
        floor_epoch: u64,
    },
    /// The epoch was never recorded.
    #[error("the report is of epoch {reported}, but the recorded epoch is {recorded}")]
    Ahead {
        /// The epoch of the report.
        reported: u64,
        /// The recorded epoch.
        recorded: u64,
    },
}

/// The configuration of one shard, and the durable floor of each replica. It accepts only changes
/// that keep every commit.
///
/// An authority stores this value with serde. It must make each change durable before anybody
/// learns of it, and must never return to an earlier value.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Register {
    /// Whether a replica that leaves the in-sync set stays excluded until an operator readmits it.
    /// Default false.
    pub manual_rejoin: bool,
    config: Option<ShardConfig>,
    /// The highest durable LSN that each replica has reported, with the epoch of its history.
    durable_floors: BTreeMap<InstanceId, DurableMark>,
}

impl Register {
    /// Creates a register with this state, from a checkpoint or a file.
    #[must_use]
    pub const fn from_parts(
        config: Option<ShardConfig>,
        durable_floors: BTreeMap<InstanceId, DurableMark>,
    ) -> Self {
        Self { manual_rejoin: false, config, durable_floors }
    }

    /// Returns the recorded configuration.
    #[must_use]
    pub const fn config(&self) -> Option<&ShardConfig> {
        self.config.as_ref()
    }

    /// Returns the reported durable floors.
    #[must_use]
    pub const fn durable_floors(&self) -> &BTreeMap<InstanceId, DurableMark> {
        &self.durable_floors
    }

    /// Returns the durable floor of a replica: the highest reported mark, or else the recorded one.
    #[must_use]
    pub fn durable_floor(&self, instance: InstanceId) -> DurableMark {
        self.durable_floors.get(&instance).copied().unwrap_or_else(|| {
            let replica = self.config.as_ref().and_then(|config| config.replica(instance));
            replica.map_or(DurableMark::NONE, |replica| replica.durable)
        })
    }

    /// Records the first configuration.
    ///
    /// # Errors
    /// There is a configuration already, or this one is invalid.
    pub fn create(&mut self, config: ShardConfig) -> Result<(), Conflict> {
        if self.config.is_some() {
            return Err(Conflict::Exists);
        }

        validate(&config)?;
        if !config.is_member(config.primary) {
            return Err(Conflict::PrimaryNotInSync);
        }

        self.config = Some(config);
        Ok(())
    }

    /// Returns whether `new` is the recorded value. A proposal that is sent again after it won is
    /// recognized by this.
    ///
    /// The durable floors are not compared, because the register sets them itself.
    #[must_use]
    pub fn is_recorded(&self, new: &ShardConfig) -> bool {
        self.config.as_ref().is_some_and(|current| {
            current.version == new.version
                && current.epoch == new.epoch
                && current.primary == new.primary
                && current.min_in_sync == new.min_in_sync
                && current.recheck_epoch == new.recheck_epoch
                && current.accepted_loss == new.accepted_loss
                && current.replicas.len() == new.replicas.len()
                && current.replicas.iter().zip(&new.replicas).all(|(current, new)| {
                    current.instance == new.instance
                        && current.is_member == new.is_member
                        && current.excluded == new.excluded
                        && current.kind == new.kind
                        && current.addresses == new.addresses
                        && current.command_version == new.command_version
                })
        })
    }

    /// Lists a replica, or changes its addresses. The first replica becomes the primary. A later one
    /// becomes a member when its primary reports that it has caught up.
    ///
    /// # Errors
    /// Those of [`Register::change`].
    pub fn join(&mut self, instance: InstanceId, addresses: Vec<String>) -> Result<(), Conflict> {
        let Some(current) = &self.config else {
            return self.create(first_config(instance, addresses));
        };

        let mut new = ShardConfig { version: current.version.next(), ..current.clone() };
        match new.replicas.iter_mut().find(|replica| replica.instance == instance) {
            Some(listed) if listed.addresses == addresses => return Ok(()),
            Some(listed) => listed.addresses = addresses,
            None => new.replicas.push(ReplicaInfo {
                instance,
                addresses,
                is_member: false,
                excluded: false,
                kind: ReplicaKind::Full,
                durable: DurableMark::NONE,
                command_version: 0,
            }),
        }
        self.change(current.version, &new, Initiator::Operator)
    }

    /// Removes a replica from the list, so that its primary retains no more log for it.
    ///
    /// # Errors
    /// [`Conflict::InUse`] if it is the primary or a member.
    pub fn remove(&mut self, instance: InstanceId) -> Result<(), Conflict> {
        let current = self.config.as_ref().ok_or(Conflict::NotCreated)?;
        let version = current.version.next();
        let new = ShardConfig { version, ..current.without_replica(instance) };
        self.change(current.version, &new, Initiator::Operator)
    }

    /// Makes the member `to` the primary of a new epoch (S3). `nonce` must be random. This is safe
    /// even if the old primary still runs, because the new epoch fences it.
    ///
    /// # Errors
    /// [`Conflict::NotInSync`] if `to` may lack commits, or [`Conflict::AlreadyPrimary`].
    pub fn promote(&mut self, to: InstanceId, nonce: u128) -> Result<(), Conflict> {
        let seen = self.config.as_ref().ok_or(Conflict::NotCreated)?.version;
        let new = self.promotion(to, nonce)?;
        self.change(seen, &new, Initiator::Coordinator)
    }

    /// Records `new`, if the version is still `seen` and `initiator` may make this change. Repeating
    /// a proposal that won succeeds again.
    ///
    /// # Errors
    /// The first rule that the proposal breaks. Nothing has changed then.
    pub fn change(
        &mut self,
        seen: ConfigVersion,
        new: &ShardConfig,
        initiator: Initiator,
    ) -> Result<(), Conflict> {
        self.compare_and_swap(seen, new, initiator, Rules::all())
    }

    /// Decides a compare-and-swap. Returns the configuration to record, with the durable floor of
    /// each replica (S6).
    ///
    /// # Errors
    /// The first rule that the proposal breaks.
    #[doc(hidden)]
    pub fn decide(
        &self,
        seen: ConfigVersion,
        new: &ShardConfig,
        initiator: Initiator,
        rules: Rules,
    ) -> Result<ShardConfig, Conflict> {
        let current = self.config.as_ref().ok_or(Conflict::NotCreated)?;
        if seen != current.version {
            return Err(Conflict::VersionMoved { seen, current: current.version });
        }
        // The second test is for the highest version, at which `next` saturates.
        if new.version != seen.next() || new.version <= seen {
            return Err(Conflict::NotNext { seen, new: new.version });
        }

        validate(new)?;
        validate_replicas(current, new, initiator)?;
        if new.accepted_loss != current.accepted_loss {
            validate_accepted_loss(current, new, initiator)?;
        } else if new.epoch == current.epoch {
            validate_within_epoch(current, new, initiator)?;
        } else {
            validate_new_epoch(current, new, initiator, rules)?;
        }

        if new.accepted_loss == current.accepted_loss {
            validate_members(current, new, initiator, rules)?;
        }

        let new = self.with_exclusions(current, new);
        if rules.enforces(Rule::S3Member) && !new.is_member(new.primary) {
            return Err(Conflict::PrimaryNotInSync);
        }
        Ok(self.with_durable_floors(current, &new))
    }

    /// Like [`Register::change`], but enforces only these rules, for the simulator.
    ///
    /// # Errors
    /// The errors of [`Register::decide`]. Nothing has changed then.
    #[doc(hidden)]
    pub fn compare_and_swap(
        &mut self,
        seen: ConfigVersion,
        new: &ShardConfig,
        initiator: Initiator,
        rules: Rules,
    ) -> Result<(), Conflict> {
        if self.is_recorded(new) {
            return Ok(());
        }

        let recorded = self.decide(seen, new, initiator, rules)?;
        let before = self.config.as_ref().and_then(|current| current.accepted_loss);
        let takes_loss = match recorded.accepted_loss {
            Some(loss) if Some(loss) != before => Some(loss.instance),
            _ => None,
        };

        for replica in &recorded.replicas {
            let joined = replica.is_member && !self.is_member(replica.instance);
            if joined || takes_loss == Some(replica.instance) {
                self.durable_floors.insert(replica.instance, replica.durable);
            }
        }

        self.durable_floors.retain(|instance, _| recorded.replica(*instance).is_some());
        self.config = Some(recorded);
        Ok(())
    }

    /// Returns the configuration that promotes `to` (S3). The in-sync set stays as it is.
    ///
    /// # Errors
    /// [`Conflict::NotCreated`]. [`Register::change`] checks whether the promotion is allowed.
    pub fn promotion(&self, to: InstanceId, nonce: u128) -> Result<ShardConfig, Conflict> {
        let current = self.config.as_ref().ok_or(Conflict::NotCreated)?;
        let epoch = Epoch { number: current.epoch.number.saturating_add(1), nonce };
        let kind = current.kind(to).map_or(ReplicaKind::Full, ReplicaKind::as_member);
        let new = current.with_kind(to, kind);
        Ok(ShardConfig { version: current.version.next(), epoch, primary: to, ..new })
    }

    /// Returns the configuration that completes a switchover to `to`, after the primary has stepped
    /// down (S9).
    ///
    /// It equals [`Register::promotion`], but accepts an in-sync replica only.
    ///
    /// # Errors
    /// [`Conflict::NotCreated`], [`Conflict::AlreadyPrimary`] or [`Conflict::NotInSync`].
    pub fn switchover(&self, to: InstanceId, nonce: u128) -> Result<ShardConfig, Conflict> {
        let promotion = self.promotion(to, nonce)?;
        if self.config.as_ref().is_some_and(|current| current.primary == to) {
            return Err(Conflict::AlreadyPrimary { to });
        }
        if !promotion.is_member(to) {
            return Err(Conflict::NotInSync { to });
        }
        Ok(promotion)
    }

    /// Returns the configuration by which an operator promotes `to` at the risk of data loss (S10).
    ///
    /// The log of `to` ends at `end`. Only `to` is in sync then, and all other replicas are
    /// excluded. [`Initiator::Operator`] must propose it.
    ///
    /// # Errors
    /// [`Conflict::NotCreated`] or [`Conflict::NotAReplica`].
    pub fn accept_loss(
        &self,
        to: InstanceId,
        nonce: u128,
        end: Lsn,
    ) -> Result<ShardConfig, Conflict> {
        let mut new = self.promotion(to, nonce)?;
        if new.replica(to).is_none() {
            return Err(Conflict::NotAReplica { to });
        }

        new.accepted_loss = Some(AcceptedDataLoss { instance: to, epoch: new.epoch.number, end });

        for replica in &mut new.replicas {
            replica.is_member = replica.instance == to;
            replica.excluded = replica.instance != to;
        }
        Ok(new)
    }

    /// Returns the replica to promote: in sync, reachable, and not the primary. Of several, the one
    /// with the highest durable floor wins, by epoch and then LSN.
    #[must_use]
    pub fn candidate(&self, is_reachable: impl Fn(InstanceId) -> bool) -> Option<InstanceId> {
        let config = self.config.as_ref()?;
        let others = config
            .members()
            .filter(|instance| *instance != config.primary && is_reachable(*instance));
        others.max_by_key(|instance| (self.durable_floor(*instance), std::cmp::Reverse(*instance)))
    }

    /// Records a report (S6). A higher epoch replaces the durable floor; within an epoch the higher
    /// LSN counts.
    ///
    /// A replica truncates its log at most once per epoch, and before it reports in that epoch. The
    /// first report in an epoch therefore lowers the durable floor to the divergence point. A late
    /// or repeated report cannot lower it again.
    ///
    /// # Errors
    /// Reports of lower epochs, of epochs that were never recorded, and of unknown instances change
    /// nothing.
    pub fn report(&mut self, report: &DurableReport) -> Result<(), ReportError> {
        let config = self.config.as_ref().ok_or(ReportError::NotAReplica)?;
        if config.replica(report.instance).is_none() {
            return Err(ReportError::NotAReplica);
        }

        let reported = report.epoch;
        let recorded = config.epoch.number;
        if reported > recorded {
            return Err(ReportError::Ahead { reported, recorded });
        }

        let floor = self.durable_floor(report.instance);
        if reported < floor.epoch {
            return Err(ReportError::Stale { reported, floor_epoch: floor.epoch });
        }

        let mark = DurableMark { epoch: reported, lsn: report.durable };
        self.durable_floors.insert(report.instance, floor.max(mark));
        Ok(())
    }

    fn is_member(&self, instance: InstanceId) -> bool {
        self.config.as_ref().is_some_and(|config| config.is_member(instance))
    }

    /// Applies [`Register::manual_rejoin`]: excludes replicas that leave the in-sync set.
    fn with_exclusions(&self, current: &ShardConfig, new: &ShardConfig) -> ShardConfig {
        let mut new = new.clone();
        if !self.manual_rejoin {
            return new;
        }

        for replica in &mut new.replicas {
            if !replica.is_member && current.is_member(replica.instance) {
                replica.excluded = true;
            }
        }
        new
    }

    /// S6: sets the durable floor of each replica in the configuration. For a replica that joins
    /// the in-sync set, the LSN that its primary observed in this epoch counts too.
    fn with_durable_floors(&self, current: &ShardConfig, new: &ShardConfig) -> ShardConfig {
        let mut stamped = new.clone();
        for replica in &mut stamped.replicas {
            let joins = replica.is_member && !current.is_member(replica.instance);
            let observed = DurableMark { epoch: new.epoch.number, lsn: replica.durable.lsn };
            replica.durable = self.durable_floor(replica.instance);
            if joins {
                replica.durable = replica.durable.max(observed);
            }
        }

        // S10: the end of the promoted log replaces the durable floor from before the data loss was
        // accepted.
        if let Some(loss) = new.accepted_loss
            && new.accepted_loss != current.accepted_loss
        {
            let promoted =
                stamped.replicas.iter_mut().find(|replica| replica.instance == loss.instance);
            if let Some(replica) = promoted {
                replica.durable = DurableMark { epoch: loss.epoch, lsn: loss.end };
            }
        }
        stamped
    }
}

/// Checks what holds for every configuration.
fn validate(config: &ShardConfig) -> Result<(), Conflict> {
    if config.members().next().is_none() {
        return Err(Conflict::EmptyInSyncSet);
    }

    for replica in &config.replicas {
        if replica.excluded && (replica.is_member || replica.instance == config.primary) {
            return Err(Conflict::ExcludedInSync { instance: replica.instance });
        }
    }

    let mut seen = BTreeSet::new();
    for replica in &config.replicas {
        if !seen.insert(replica.instance) {
            return Err(Conflict::DuplicateInstance { twice: replica.instance });
        }
    }
    Ok(())
}

/// Only an operator changes replicas, addresses and exclusions. Replicas keep their order, and new
/// ones are appended. A replica is removed only if it is neither primary nor in sync.
fn validate_replicas(
    current: &ShardConfig,
    new: &ShardConfig,
    initiator: Initiator,
) -> Result<(), Conflict> {
    let by_operator = initiator == Initiator::Operator;
    let mut proposed = new.replicas.iter().peekable();
    for old in &current.replicas {
        let Some(kept) = proposed.next_if(|next| next.instance == old.instance) else {
            let is_reordered = new.replica(old.instance).is_some();
            if is_reordered || !by_operator {
                return Err(Conflict::ReplicasChanged);
            }
            if old.is_member || old.instance == current.primary {
                return Err(Conflict::InUse { instance: old.instance });
            }
            continue;
        };

        if old.addresses != kept.addresses && !by_operator {
            return Err(Conflict::AddressesChanged);
        }

        if old.excluded != kept.excluded && !by_operator {
            return Err(Conflict::ExclusionChanged);
        }
    }

    let adds_replicas = proposed.next().is_some();
    if adds_replicas && !by_operator {
        return Err(Conflict::ReplicasChanged);
    }
    Ok(())
}

/// S2: only an operator decides who belongs in the recorded set, by `min_in_sync` and the kinds of
/// the replicas. The primary changes the set as these say.
fn validate_members(
    current: &ShardConfig,
    new: &ShardConfig,
    initiator: Initiator,
    rules: Rules,
) -> Result<(), Conflict> {
    if new.min_in_sync != current.min_in_sync && initiator != Initiator::Operator {
        return Err(Conflict::MinInSyncChanged);
    }

    for before in &current.replicas {
        let instance = before.instance;
        let Some(after) = new.replica(instance) else { continue };
        validate_kind(before, after, new.primary, initiator)?;

        let joins = after.is_member && !before.is_member;
        let keeps_displaced = current.displaced_by(instance).is_some_and(|old| new.is_member(old));
        if joins && (!current.may_join(instance) || keeps_displaced) {
            return Err(Conflict::MayNotJoin { instance });
        }

        let leaves = before.is_member && !after.is_member;
        let may_leave = before.kind == ReplicaKind::ReadReplica
            || current.shrinks_on_failure()
            || new.members().any(|member| current.displaced_by(member) == Some(instance));
        if leaves && !may_leave && rules.enforces(Rule::S2MinInSync) {
            return Err(Conflict::MemberStays { instance });
        }
    }
    Ok(())
}

/// S2: checks the kind of a replica, by which a primary could otherwise remove any member.
fn validate_kind(
    before: &ReplicaInfo,
    after: &ReplicaInfo,
    primary: InstanceId,
    initiator: Initiator,
) -> Result<(), Conflict> {
    let joins = after.is_member && !before.is_member;
    let is_allowed = if initiator == Initiator::Operator {
        after.instance != primary || !after.kind.is_learner()
    } else if joins || after.instance == primary {
        after.kind == before.kind.as_member()
    } else {
        after.kind == before.kind
    };

    if !is_allowed {
        return Err(Conflict::KindChanged {
            instance: before.instance,
            from: before.kind,
            to: after.kind,
        });
    }
    Ok(())
}

fn keeps_in_sync_set(current: &ShardConfig, new: &ShardConfig) -> bool {
    new.replicas.iter().all(|replica| replica.is_member == current.is_member(replica.instance))
}

/// S10: an operator gives one replica a new epoch, alone.
fn validate_accepted_loss(
    current: &ShardConfig,
    new: &ShardConfig,
    initiator: Initiator,
) -> Result<(), Conflict> {
    if initiator != Initiator::Operator {
        return Err(Conflict::LossChanged);
    }

    let to = new.primary;
    let Some(loss) = new.accepted_loss else {
        return Err(Conflict::LossChanged);
    };

    validate_epoch_order(current, new)?;
    if loss.epoch != new.epoch.number || loss.instance != to {
        return Err(Conflict::LossChanged);
    }

    let members = |config: &ShardConfig| -> Vec<_> {
        config
            .replicas
            .iter()
            .map(|replica| (replica.instance, replica.addresses.clone()))
            .collect()
    };
    if members(current) != members(new) {
        return Err(Conflict::ReplicasChanged);
    }

    if new.replica(to).is_none() {
        return Err(Conflict::NotAReplica { to });
    }

    let is_exclusive = |replica: &ReplicaInfo| {
        if replica.instance == to {
            replica.is_member && !replica.excluded
        } else {
            !replica.is_member && replica.excluded
        }
    };
    if new.replicas.iter().all(is_exclusive) {
        Ok(())
    } else {
        Err(Conflict::LossNotExclusive { to })
    }
}

/// S2 and S4: the primary changes the in-sync set. An operator changes the replicas outside of it.
fn validate_within_epoch(
    current: &ShardConfig,
    new: &ShardConfig,
    initiator: Initiator,
) -> Result<(), Conflict> {
    if new.primary != current.primary {
        return Err(Conflict::PrimaryChangedWithinEpoch);
    }

    match initiator {
        Initiator::Instance(instance) if instance == current.primary => Ok(()),
        Initiator::Operator if keeps_in_sync_set(current, new) => Ok(()),
        Initiator::Operator => Err(Conflict::NotAnOperatorChange),
        _ => Err(Conflict::NotThePrimary),
    }
}

/// S5: the primary takes a new epoch. S3: the coordinator promotes.
fn validate_new_epoch(
    current: &ShardConfig,
    new: &ShardConfig,
    initiator: Initiator,
    rules: Rules,
) -> Result<(), Conflict> {
    validate_epoch_order(current, new)?;
    match initiator {
        Initiator::Operator => return Err(Conflict::NotAnOperatorChange),
        Initiator::Instance(instance) => {
            if instance != current.primary || new.primary != instance {
                return Err(Conflict::NotThePrimary);
            }
        }
        Initiator::Coordinator => {
            let to = new.primary;
            if to == current.primary {
                return Err(Conflict::AlreadyPrimary { to });
            }
            if rules.enforces(Rule::S3Member) && !current.is_member(to) {
                return Err(Conflict::NotInSync { to });
            }
        }
    }

    if keeps_in_sync_set(current, new) { Ok(()) } else { Err(Conflict::InSyncSetChangedWithEpoch) }
}

/// A new epoch has a higher number and another nonce.
fn validate_epoch_order(current: &ShardConfig, new: &ShardConfig) -> Result<(), Conflict> {
    let proposed = new.epoch;
    let recorded = current.epoch;
    if proposed.number < recorded.number {
        return Err(Conflict::StaleEpoch { proposed, recorded });
    }
    if proposed.number == recorded.number {
        return Err(Conflict::ForeignNonce { proposed, recorded });
    }
    if proposed.nonce == recorded.nonce {
        return Err(Conflict::NonceReused);
    }
    Ok(())
}

/// Returns the first configuration of a shard: one replica, which is the primary.
#[must_use]
pub fn first_config(instance: InstanceId, addresses: Vec<String>) -> ShardConfig {
    ShardConfig {
        version: ConfigVersion(1),
        epoch: Epoch::NONE,
        primary: instance,
        replicas: vec![ReplicaInfo {
            instance,
            addresses,
            is_member: true,
            excluded: false,
            kind: ReplicaKind::Full,
            durable: DurableMark::NONE,
            command_version: 0,
        }],
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    }
}
