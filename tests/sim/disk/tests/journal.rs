//! The journal on a disk that is full.

use outrigger::replication::journal::{Journal, JournalConfig, JournalError};
use outrigger::replication::register::{Entry, Lsn};
use outrigger::types::Ballot;

use super::*;

/// The journal, which has no damage, and the highest ceiling in it.
fn open(world: &World) -> (Journal, i64) {
    let config = JournalConfig { segment_bytes: 64 * 1024, disk: world.disk.mount(), ..JournalConfig::at("/data") };
    let (journal, recovered) = Journal::open(config, 1).unwrap();
    assert_eq!(recovered.damage, None);
    (journal, recovered.restored.ceiling.0)
}

/// A batch of several pages.
fn append(journal: &mut Journal, ceiling: i64) -> Result<(), JournalError> {
    journal.append(&vec![Entry::Ceiling(Ballot(ceiling)); 5_000], Lsn(1)).map(drop)
}

/// A write that found no room poisoned the journal.
#[test]
fn a_batch_that_found_no_room_is_written_again() {
    for seed in 0..24 {
        let world = World::new(seed);
        world.disk.reserve_nothing(true);
        let (mut journal, _) = open(&world);
        append(&mut journal, 1).unwrap();
        world.disk.set_free(seed % 3 * 4096);
        assert!(matches!(append(&mut journal, 2), Err(JournalError::Full { .. })));
        assert!(matches!(journal.header_mut().set_caught_up(7), Err(JournalError::Full { .. })));
        world.disk.set_free(1 << 20);
        let is_retried = seed % 2 == 0;
        if is_retried {
            append(&mut journal, 2).unwrap();
        }
        world.rest();
        world.disk.crash(true);
        assert_eq!(open(&world).1, 1 + i64::from(is_retried));
    }
}

/// A segment without a batch was removed when there was no room to make it anew. The header still named it: damage, at the next start.
#[test]
fn two_starts_on_a_full_disk_lose_no_segment() {
    let world = World::new(1);
    let (mut journal, _) = open(&world);
    append(&mut journal, 1).unwrap();
    journal.rotate(0).unwrap();
    drop(journal);
    world.disk.set_quota(0);
    assert!(matches!(append(&mut open(&world).0, 2), Err(JournalError::Full { .. })));
    assert_eq!(open(&world).1, 1);
}
