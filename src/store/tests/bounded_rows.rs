//! Reads that leave large values in the file, and the headers that they cache.

use super::*;
use crate::store::{BoundedRows, LargeValues};

const NAMES: [&str; 4] = ["a", "b", "small", "absent"];
const LARGE_BYTES: usize = 3 << 20;

fn write(shard: &Shard, name: &str, bytes: usize, version: i64) {
    shard.commit(&[frame(shard.id(), name, Op::Put(vec![7; bytes].into()), version, version)]);
    shard.wait_applied();
}

/// The bytes that have come of each value, and the positions and versions of the withheld ones.
fn read(shard: &Shard, wanted: LargeValues) -> (Vec<usize>, Vec<(usize, Ballot)>) {
    let mut rows = BoundedRows::new(wanted);
    shard.with_reads(|reads| NAMES.map(|name| reads.add_to(&mut rows, &key(name)).unwrap())).unwrap();
    let bytes = rows.stored.iter().filter_map(|stored| Some(stored.row.as_ref()?.op.value_bytes()));
    (bytes.collect(), rows.withheld().to_vec())
}

#[test]
fn a_value_that_is_left_out_is_withheld_and_never_read_as_empty() {
    let (_dir, _store, shard) = opened();
    for (name, bytes, version) in [("a", LARGE_BYTES, 2), ("b", LARGE_BYTES, 4), ("small", 9, 6)] {
        write(&shard, name, bytes, version);
    }
    shard.overlay().invalidate_cached_rows();
    let are_slow = || shard.with_reads(|reads| reads.are_slow_to_read(NAMES.map(key).iter())).unwrap();
    let both = vec![(0, Ballot(2)), (1, Ballot(4))];
    assert!(are_slow());
    assert_eq!(read(&shard, LargeValues::Never), (vec![0, 0, 9], both.clone()));
    assert!(!are_slow(), "their headers are cached");
    assert_eq!(value_of(&shard, "a").unwrap().len(), LARGE_BYTES);
    assert_eq!(read(&shard, LargeValues::IfFew), (vec![LARGE_BYTES, 0, 9], both));
    write(&shard, "b", 1, 8);
    assert_eq!(read(&shard, LargeValues::IfFew), (vec![LARGE_BYTES, 1, 9], Vec::new()));
    // The cache takes only the header of this one.
    write(&shard, "b", 3 * LARGE_BYTES, 10);
    assert_eq!(read(&shard, LargeValues::IfFew), (vec![LARGE_BYTES, 0, 9], vec![(0, Ballot(2)), (1, Ballot(10))]));
}
