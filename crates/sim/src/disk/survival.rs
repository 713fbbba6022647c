//! Selects the pages and sectors that survive a power cut without a sync.
//!
//! Every subset of sectors is possible. Typical outcomes of real systems are frequent: all, none, a
//! prefix, a suffix, or whole folios of up to 2 MiB. `names` and `file` decide about names and
//! lengths.

use super::file::{ALL_SECTORS, random_sectors};
use crate::rng::Rng;

/// The numbers of pages and names that a crash kept and lost.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CrashReport {
    /// Operations in flight, whose completions are lost.
    pub in_flight: u64,
    /// Unsynced pages that reached the platter.
    pub pages_kept: u64,
    /// Unsynced pages whose old contents remain.
    pub pages_lost: u64,
    /// Unsynced pages of which only some sectors reached the platter.
    pub pages_torn: u64,
    /// Unsynced creations, renames and removals that survived.
    pub names_kept: u64,
    /// Unsynced creations, renames and removals that were lost.
    pub names_lost: u64,
}

/// A way in which the dirty pages of a file survive.
pub(super) enum Survival {
    Nothing,
    Everything,
    /// Each page independently, with this probability per mille.
    Pages(u32),
    /// Each sector independently.
    Sectors,
    /// Aligned groups of pages, each as a whole.
    Folios {
        pages: u64,
        salt: u64,
        per_mille: u32,
    },
    /// Only pages before this one.
    Beginning(u64),
    /// Only this page and later ones.
    End(u64),
}

/// The probability that a page is torn although pages survive as a whole, per mille.
const TORN_PER_MILLE: u32 = 60;

impl Survival {
    pub(super) fn random(dirty: &[u64], rng: &mut Rng) -> Self {
        let somewhere = rng.pick(dirty).copied().unwrap_or(0);
        let per_mille = u32::try_from(rng.range(50..950)).unwrap_or(500);
        match rng.below(9) {
            0 => Self::Nothing,
            1 => Self::Everything,
            2 => Self::Sectors,
            3 => Self::Beginning(somewhere),
            4 | 5 => Self::End(somewhere),
            6 => Self::Folios { pages: 4 << rng.below(8), salt: rng.next_u64(), per_mille },
            _ => Self::Pages(per_mille),
        }
    }

    /// Returns the surviving sectors of a page. Bit 0 is the first sector.
    pub(super) fn sectors(&self, page: u64, rng: &mut Rng) -> u8 {
        let survives = match *self {
            Self::Nothing => return 0,
            Self::Everything => return ALL_SECTORS,
            Self::Sectors => return random_sectors(rng),
            Self::Pages(per_mille) => rng.chance_per_mille(per_mille),
            // Gives the same answer for all pages of the folio.
            Self::Folios { pages, salt, per_mille } => {
                Rng::new(salt ^ (page / pages)).chance_per_mille(per_mille)
            }
            Self::Beginning(end) => page < end,
            Self::End(start) => page >= start,
        };

        if rng.chance_per_mille(TORN_PER_MILLE) {
            random_sectors(rng)
        } else if survives {
            ALL_SECTORS
        } else {
            0
        }
    }
}
