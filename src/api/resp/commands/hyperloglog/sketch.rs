//! A HyperLogLog *sketch*, which estimates the number of distinct elements added to it, in Redis' byte format. Pure.
//!
//! ```text
//!   "HYLL" │ 0 dense, 1 sparse │ 3 unused │ cached count, 8 bytes, little-endian; the top bit says stale │ registers
//! ```
//!
//! An element's hash picks one of 16,384 registers, which keeps the highest *rank* that it has seen: the place of the lowest set bit in
//! the rest of the hash. Dense registers have six bits each, lowest first. Sparse ones are runs of equal ranks:
//!
//! | bits | run |
//! | --- | --- |
//! | `00nnnnnn` | n + 1 zeros |
//! | `01nnnnnn nnnnnnnn` | n + 1 zeros |
//! | `1rrrrrnn` | n + 1 times the rank r + 1 |
//!
//! The same registers can be encoded as runs in many ways. To produce the same bytes as Redis, a change splits one run and merges only
//! the runs near it.

const INDEX_BITS: u32 = 14;
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
const RANK_BITS: u32 = u64::BITS - INDEX_BITS;
const REGISTER_BITS: usize = 6;
const REGISTER_MASK: u8 = (1 << REGISTER_BITS) - 1;

const MAGIC: [u8; 4] = *b"HYLL";
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const HEADER_BYTES: usize = 16;
pub(super) const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;

/// A sparse sketch becomes dense when it would grow past this size: the default of Redis' `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
/// The limits of the sparse encodings: the highest rank, the longest run of zeros in one byte, and the longest run of another rank.
const SPARSE_RANK_MAX: u8 = 32;
const SHORT_ZEROS_MAX: usize = 64;
const RANKED_RUN_MAX: usize = 4;
/// How many times a change checks for runs to merge, starting at the run before the changed one.
const JOIN_STEPS: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invalid {
    /// The value does not have a HyperLogLog header.
    NotHll,
    /// Its runs do not cover the registers.
    Corrupted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sketch {
    is_dense: bool,
    unused: [u8; 3],
    /// Negative if it is stale.
    cached_count: i64,
    body: Vec<u8>,
}

impl Default for Sketch {
    fn default() -> Self {
        let body = RankRun { rank: 0, length: REGISTERS }.bytes().collect();
        Self { is_dense: false, unused: [0; 3], cached_count: 0, body }
    }
}

impl Sketch {
    /// Checks only the header, as Redis does. Corrupt runs are detected when they are used.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Invalid> {
        let (header, body) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(Invalid::NotHll)?;
        let [h, y, l, m, form, a, b, c, count @ ..] = *header;
        if [h, y, l, m] != MAGIC || !(form == SPARSE || form == DENSE && bytes.len() == DENSE_BYTES) {
            return Err(Invalid::NotHll);
        }
        let cached_count = i64::from_le_bytes(count);
        Ok(Self { is_dense: form == DENSE, unused: [a, b, c], cached_count, body: body.to_vec() })
    }

    /// Its bytes, with the cached count marked as stale.
    pub(super) fn into_changed_bytes(self) -> Vec<u8> {
        let (form, count) = (if self.is_dense { DENSE } else { SPARSE }, self.cached_count | i64::MIN);
        [&MAGIC[..], &[form], &self.unused, &count.to_le_bytes(), &self.body].concat()
    }

    /// How many bytes [`Sketch::add`] goes through at most.
    pub(super) fn bytes_to_search(&self) -> usize {
        if self.is_dense { 0 } else { self.body.len() }
    }

    /// Adds an element. Returns true if a register has changed.
    pub(super) fn add(&mut self, element: &[u8]) -> Result<bool, Invalid> {
        let hash = murmur64a(element);
        let rank = (hash >> INDEX_BITS).trailing_zeros().min(RANK_BITS) + 1;
        self.raise(hash as usize % REGISTERS, rank as u8)
    }

    pub(super) fn merge(&mut self, union: &Union) -> Result<(), Invalid> {
        if union.has_dense {
            self.make_dense()?;
        }
        union.nonzero().try_for_each(|(index, rank)| self.raise(index, rank).map(drop))
    }

    pub(super) fn count(&self) -> Result<i64, Invalid> {
        if self.cached_count >= 0 { Ok(self.cached_count) } else { Ok(estimate(&self.ranks()?)) }
    }

    /// A byte for each register.
    fn ranks(&self) -> Result<Vec<u8>, Invalid> {
        let mut ranks = Vec::with_capacity(REGISTERS);
        if self.is_dense {
            for &[a, b, c] in self.body.as_chunks().0 {
                ranks.extend([a, a >> 6 | b << 2, b >> 4 | c << 4, c >> 2].map(|bits| bits & REGISTER_MASK));
            }
            return Ok(ranks);
        }
        let mut at = 0;
        while let Some((run, next)) = RankRun::at(&self.body, at).filter(|_| ranks.len() < REGISTERS) {
            ranks.resize(ranks.len() + run.length, run.rank);
            at = next;
        }
        if ranks.len() == REGISTERS && at == self.body.len() { Ok(ranks) } else { Err(Invalid::Corrupted) }
    }

    fn make_dense(&mut self) -> Result<(), Invalid> {
        let pack = |&[a, b, c, d]: &[u8; 4]| [a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2];
        self.body = self.ranks()?.as_chunks().0.iter().flat_map(pack).collect();
        self.is_dense = true;
        Ok(())
    }

    /// Sets a register to `rank`, unless it is already as high. True if the register had a lower rank.
    fn raise(&mut self, index: usize, rank: u8) -> Result<bool, Invalid> {
        if !self.is_dense {
            if let Some(has_changed) = self.raise_sparse(index, rank)? {
                return Ok(has_changed);
            }
            self.make_dense()?;
        }
        // Four registers share three bytes.
        let [a, b, c] = self.body.as_chunks_mut().0.get_mut(index / 4).ok_or(Invalid::Corrupted)?;
        let (bits, shift) = (u32::from_le_bytes([*a, *b, *c, 0]), index % 4 * REGISTER_BITS);
        let before = (bits >> shift) as u8 & REGISTER_MASK;
        [*a, *b, *c, _] = (bits + (u32::from(rank.saturating_sub(before)) << shift)).to_le_bytes();
        Ok(rank > before)
    }

    /// `raise` for the sparse form. Returns `None`, and changes nothing, if that form cannot hold the result.
    fn raise_sparse(&mut self, index: usize, rank: u8) -> Result<Option<bool>, Invalid> {
        if rank > SPARSE_RANK_MAX {
            return Ok(None);
        }
        // Find the run that has the register. `at` is its byte position, `previous` that of the run before it, and `offset` the register's
        // index within it.
        let (mut previous, mut at, mut offset) = (0, 0, index);
        let (run, next) = loop {
            let (run, next) = RankRun::at(&self.body, at).ok_or(Invalid::Corrupted)?;
            if offset < run.length {
                break (run, next);
            }
            (previous, at, offset) = (at, next, offset - run.length);
        };
        if run.rank >= rank {
            return Ok(Some(false));
        }
        // Split the run into three: the registers before this one, this one with its new rank, and those after it.
        let (before, after) = (RankRun { length: offset, ..run }, RankRun { length: run.length - offset - 1, ..run });
        let split = [before, RankRun { rank, length: 1 }, after].into_iter().flat_map(RankRun::bytes);
        let growth = split.clone().count().saturating_sub(next - at);
        if growth > 0 && HEADER_BYTES + self.body.len() + growth > SPARSE_BYTES_MAX {
            return Ok(None);
        }
        self.body.splice(at..next, split);
        self.join_runs(previous);
        Ok(Some(true))
    }

    /// Merges neighbouring runs of the same rank, for a few runs from the byte `at` on.
    fn join_runs(&mut self, mut at: usize) {
        for _ in 0..JOIN_STEPS {
            let Some((run, next)) = RankRun::at(&self.body, at) else { return };
            match RankRun::at(&self.body, next) {
                Some((other, end))
                    if run.rank > 0 && other.rank == run.rank && run.length + other.length <= RANKED_RUN_MAX =>
                {
                    self.body.splice(at..end, RankRun { length: run.length + other.length, ..run }.bytes());
                }
                _ => at = next,
            }
        }
    }
}

/// Consecutive registers that have the same rank.
#[derive(Clone, Copy)]
struct RankRun {
    rank: u8,
    length: usize,
}

impl RankRun {
    /// The run that begins at this byte, and where the next one does.
    fn at(body: &[u8], at: usize) -> Option<(Self, usize)> {
        let (rank, more, bytes) = match *body.get(at..)? {
            [short @ ..0x40, ..] => (0, short.into(), 1),
            [high @ 0x40..0x80, low, ..] => (0, u16::from_be_bytes([high & 0x3f, low]), 2),
            [nonzero @ 0x80..=0xff, ..] => ((nonzero >> 2 & 0x1f) + 1, (nonzero & 3).into(), 1),
            _ => return None,
        };
        Some((Self { rank, length: usize::from(more) + 1 }, at + bytes))
    }

    /// The encoded run. An empty run has no bytes.
    fn bytes(self) -> impl Iterator<Item = u8> + Clone {
        let [.., high, low] = self.length.saturating_sub(1).to_be_bytes();
        let (bytes, count) = match (self.rank, self.length) {
            (_, 0) => ([0, 0], 0),
            (0, ..=SHORT_ZEROS_MAX) => ([low, 0], 1),
            (0, _) => ([0x40 | high, low], 2),
            (rank, _) => ([0x80 | (rank - 1) << 2 | low, 0], 1),
        };
        bytes.into_iter().take(count)
    }
}

/// The highest rank of each register in several sketches.
pub(super) struct Union {
    ranks: Vec<u8>,
    has_dense: bool,
}

impl Default for Union {
    fn default() -> Self {
        Self { ranks: vec![0; REGISTERS], has_dense: false }
    }
}

impl Union {
    pub(super) fn add(&mut self, sketch: &Sketch) -> Result<(), Invalid> {
        self.ranks.iter_mut().zip(sketch.ranks()?).for_each(|(highest, rank)| *highest = rank.max(*highest));
        self.has_dense |= sketch.is_dense;
        Ok(())
    }

    pub(super) fn count(&self) -> i64 {
        estimate(&self.ranks)
    }

    /// About how many bytes [`Sketch::merge`] goes through.
    pub(super) fn bytes_to_search(&self) -> usize {
        let changes = if self.has_dense { 0 } else { self.nonzero().count() };
        changes * changes.min(SPARSE_BYTES_MAX)
    }

    fn nonzero(&self) -> impl Iterator<Item = (usize, u8)> {
        self.ranks.iter().copied().enumerate().filter(|(_, rank)| *rank > 0)
    }
}

/// The improved estimator of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches".
fn estimate(ranks: &[u8]) -> i64 {
    /// 1 / (2 ln 2)
    const ALPHA: f64 = std::f64::consts::LOG2_E / 2.0;
    let mut histogram = [0_u32; 1 << REGISTER_BITS];
    for rank in ranks {
        if let Some(count) = histogram.get_mut(usize::from(*rank)) {
            *count += 1;
        }
    }
    let with_rank = |rank: u32| histogram.get(rank as usize).copied().map_or(0.0, f64::from);
    let all = REGISTERS as f64;
    let saturated = all * tau((all - with_rank(RANK_BITS + 1)) / all);
    let sum = (1..=RANK_BITS).rev().fold(saturated, |sum, rank| (sum + with_rank(rank)) / 2.0);
    (ALPHA * all * all / (sum + all * sigma(with_rank(0) / all))).round() as i64
}

/// x + Σ x^(2^k) · 2^(k−1), for the share of registers that are empty.
fn sigma(share: f64) -> f64 {
    if share >= 1.0 {
        return f64::INFINITY;
    }
    let powers =
        std::iter::successors(Some((share * share, 1.0)), |(power, weight)| Some((power * power, weight * 2.0)));
    sum_until_converged(share, powers.map(|(power, weight): (f64, f64)| power * weight))
}

/// (1 − x − Σ (1 − x^(2^−k))² · 2^−k) / 3, for the share of registers that are not saturated.
fn tau(share: f64) -> f64 {
    if share <= 0.0 {
        return 0.0;
    }
    let roots = std::iter::successors(Some((share.sqrt(), 0.5)), |(root, weight)| Some((root.sqrt(), weight / 2.0)));
    sum_until_converged(1.0 - share, roots.map(|(root, weight): (f64, f64)| -(1.0 - root).powi(2) * weight)) / 3.0
}

/// Adds terms until one makes no difference.
fn sum_until_converged(mut sum: f64, terms: impl Iterator<Item = f64>) -> f64 {
    for term in terms {
        if sum + term == sum {
            break;
        }
        sum += term;
    }
    sum
}

/// MurmurHash64A, with Redis' seed.
fn murmur64a(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let fold = |word: u64| word ^ word >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut hash = SEED ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    for word in words {
        let mixed = fold(u64::from_le_bytes(*word).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
        hash = (hash ^ mixed).wrapping_mul(FACTOR);
    }
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte))).wrapping_mul(FACTOR);
    }
    fold(fold(hash).wrapping_mul(FACTOR))
}
