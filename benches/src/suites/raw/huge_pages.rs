//! Memory in huge pages. A disk writes faster from those, and the log uses them too.

use std::io;

use memmap2::{Advice, MmapMut};

const HUGE_PAGE_BYTES: usize = 2 << 20;

pub(super) struct HugePages {
    map: MmapMut,
    len: usize,
}

impl HugePages {
    pub(super) fn new(len: usize) -> io::Result<Self> {
        let map = MmapMut::map_anon(len.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES)?;
        // A system without huge pages refuses the advice.
        map.advise(Advice::HugePage).ok();
        Ok(Self { map, len })
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        let start = self.map.as_ptr().align_offset(HUGE_PAGE_BYTES);
        &mut self.map[start..][..self.len]
    }
}
