//! Splits a dispatch into *tiles* that every device takes. `shader/tiles` hides that from a shader.

use crate::evaluator::gpu::limits::MAX_WORKGROUPS_PER_DIMENSION as SIDE;

/// The size of the tile buffer.
pub(super) const TILE_BYTES: u64 = 32;

pub(super) struct Tile {
    /// Its first workgroup.
    origin: [u32; 3],
    /// The workgroups of the whole dispatch.
    whole: [u32; 3],
}

impl Tile {
    /// How many tiles a dispatch of these workgroups has.
    pub(super) fn count(whole: [u32; 3]) -> u64 {
        whole.iter().map(|len| u64::from(len.div_ceil(SIDE))).product()
    }

    pub(super) fn split(whole: [u32; 3]) -> Vec<Self> {
        let starts = |axis: usize| (0..whole[axis]).step_by(SIDE as usize);
        let mut tiles = Vec::new();
        for z in starts(2) {
            for y in starts(1) {
                tiles.extend(starts(0).map(|x| Self { origin: [x, y, z], whole }));
            }
        }
        tiles
    }

    pub(super) fn workgroups(&self) -> [u32; 3] {
        std::array::from_fn(|axis| (self.whole[axis] - self.origin[axis]).min(SIDE))
    }

    /// The content of the tile buffer.
    pub(super) fn encode(self) -> impl Iterator<Item = u8> {
        let words = [self.origin, self.whole].into_iter().flat_map(|[x, y, z]| [x, y, z, 0]);
        words.flat_map(u32::to_le_bytes)
    }
}
