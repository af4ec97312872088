//! One bit-packed page (bucket) of the holder index's hash table. The index tells which nodes hold
//! the answer to a request.
//!
//! The table maps uniformly distributed keys to *runs*: small integers that stand for a group of
//! one node's answers, and are opaque here. A key can have several entries.
//!
//! The low bits of a key select the page, so an entry stores only the other bits, the remainder
//! (`rem`), followed by the run. Each entry of a page takes `rem_bits + run_bits` bits. The table
//! passes `rem_bits` to each call, so that pages need not store it.
//!
//! Entries are sorted by remainder, except for a short tail of recent appends. Invariant: every run
//! in the page fits in `run_bits`.

/// How many entries may be appended before the page is sorted again.
const MAX_UNSORTED: usize = 16;
/// Memory of a page besides its words: its fields and the allocator's header.
const PAGE_OVERHEAD: usize = size_of::<Page>() + 16;

/// A key remainder and the number of its run.
pub(super) type Entry = (u64, u32);

#[derive(Debug, Default)]
pub(super) struct Page {
    words: Box<[u64]>,
    /// How many entries are sorted: all but the tail.
    sorted: u32,
    len: u32,
    run_bits: u32,
}

impl Page {
    /// A page with these entries, given in any order.
    pub(super) fn new(mut entries: Vec<Entry>, rem_bits: u32) -> Self {
        if entries.is_empty() {
            return Self::default();
        }
        #[expect(
            clippy::stable_sort_primitive,
            reason = "only a short tail is out of order, and only this sort profits from that"
        )]
        entries.sort();
        let max_run = entries.iter().map(|(_, run)| *run).max().unwrap_or(0);
        // At least one bit, or reading the last entry's run could go out of bounds.
        let run_bits = max_run.bit_width().max(1);
        let bits = (entries.len() + MAX_UNSORTED) * (rem_bits + run_bits) as usize;
        // One additional word, so that reading two words at any entry stays in bounds.
        let words = vec![0; bits.div_ceil(64) + 1].into_boxed_slice();
        let len = u32::try_from(entries.len()).expect("pages are split long before");
        let mut page = Self { words, sorted: len, len, run_bits };
        for (index, entry) in entries.into_iter().enumerate() {
            page.write(index, entry, rem_bits);
        }
        page
    }

    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    /// Memory in bytes, including allocator overhead.
    pub(super) fn bytes(&self) -> usize {
        PAGE_OVERHEAD + self.words.len() * 8
    }

    /// The bytes to allow for rebuilding a page with one more entry: that entry and a new tail at
    /// the greatest width, plus two words for rounding and padding.
    pub(super) fn max_growth(rem_bits: u32) -> usize {
        (MAX_UNSORTED + 1) * (rem_bits + u32::BITS) as usize / 8 + 16
    }

    pub(super) fn entries(&self, rem_bits: u32) -> impl Iterator<Item = Entry> {
        (0..self.len()).map(move |index| self.read(index, rem_bits))
    }

    /// The runs of all entries with this remainder.
    pub(super) fn find(&self, rem: u64, rem_bits: u32) -> impl Iterator<Item = u32> {
        let sorted = self.sorted as usize;
        let first = self.lower_bound(rem, rem_bits);
        let has_rem = move |index: &usize| self.remainder(*index, rem_bits) == rem;
        let ordered = (first..sorted).take_while(has_rem);
        let tail = (sorted..self.len()).filter(has_rem);
        ordered.chain(tail).map(move |index| self.read(index, rem_bits).1)
    }

    /// Appends an entry; `false` if the page must be rebuilt for it, because the run is too wide,
    /// the tail is full, or nothing is allocated yet.
    pub(super) fn append(&mut self, entry: Entry, rem_bits: u32) -> bool {
        let fits = entry.1.checked_shr(self.run_bits).unwrap_or(0) == 0
            && self.len() < self.sorted as usize + MAX_UNSORTED
            && !self.words.is_empty();
        if fits {
            self.write(self.len(), entry, rem_bits);
            self.len += 1;
        }
        fits
    }

    /// The index of the first sorted entry whose remainder is at least `rem`. Remainders are
    /// uniform, so a linear search from the interpolated index is short.
    fn lower_bound(&self, rem: u64, rem_bits: u32) -> usize {
        let sorted = self.sorted as usize;
        let guess = (u128::from(rem) * sorted as u128) >> rem_bits;
        let mut index = usize::try_from(guess).unwrap_or(0).min(sorted);
        while index > 0 && self.remainder(index - 1, rem_bits) >= rem {
            index -= 1;
        }
        while index < sorted && self.remainder(index, rem_bits) < rem {
            index += 1;
        }
        index
    }

    /// The 64 bits from a bit position on: enough for a remainder or a run.
    fn bits_at(&self, bit: usize) -> u64 {
        let (word, shift) = (bit / 64, bit % 64);
        // A shift by 64 would overflow, so the second word is shifted in two steps.
        (self.words[word] >> shift) | (self.words[word + 1] << 1 << (63 - shift))
    }

    fn remainder(&self, index: usize, rem_bits: u32) -> u64 {
        self.bits_at(index * (rem_bits + self.run_bits) as usize) & ((1 << rem_bits) - 1)
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "a run has at most 32 bits, and only those are left"
    )]
    fn read(&self, index: usize, rem_bits: u32) -> Entry {
        let bit = index * (rem_bits + self.run_bits) as usize;
        let run = self.bits_at(bit + rem_bits as usize) & ((1 << self.run_bits) - 1);
        (self.remainder(index, rem_bits), run as u32)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the value is cut into its two words")]
    fn write(&mut self, index: usize, (rem, run): Entry, rem_bits: u32) {
        let width = rem_bits + self.run_bits;
        let bit = index * width as usize;
        let (word, shift) = (bit / 64, bit % 64);
        // The bits of the entry are zero, because a page is written from left to right only.
        let value = (u128::from(rem) | (u128::from(run) << rem_bits)) << shift;
        self.words[word] |= value as u64;
        self.words[word + 1] |= (value >> 64) as u64;
    }
}
