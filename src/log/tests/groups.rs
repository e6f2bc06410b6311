//! Which groups the voters get, and what the groups of one node share.

use std::collections::BTreeMap;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{blank_ent, log_id};
use openraft::{RaftLogReader, Vote};
use outrigger_protocol::cluster::membership::Membership;
use outrigger_types::{NodeId, ShardId};

use super::fakes::{FakeDisk, shard};
use crate::budget::Budget;
use crate::raft::{Storage, Types};
use crate::{GroupId, PerGroup, SharedJournal, Voters, place};

fn placed(voters: usize, factor: Option<usize>) -> PerGroup<Voters> {
    let names = (0..voters).map(|n| NodeId::parse(&format!("app-outrigger-{n}")).unwrap()).collect();
    place(&Membership::epoch_one(names).unwrap().with_replication_factor(factor).unwrap())
}

/// The most times that one node is named.
fn most<'a>(nodes: impl Iterator<Item = &'a NodeId>) -> usize {
    let mut counts = BTreeMap::<_, usize>::new();
    nodes.for_each(|node| *counts.entry(node).or_default() += 1);
    counts.into_values().max().unwrap()
}

#[test]
fn a_shard_keeps_its_group_for_ever() {
    let shards = [ShardId::system(), ShardId::parse("_", "default").unwrap(), shard()];
    assert_eq!(shards.map(|shard| GroupId::of(&shard).number()), [0, 5, 2]);
}

#[test]
fn the_voters_share_the_groups_and_their_lead() {
    for (voters, factor) in (1..=9).flat_map(|voters| [None, Some(1), Some(3), Some(5)].map(|factor| (voters, factor)))
    {
        let (placed, replicas) = (placed(voters, factor), factor.unwrap_or(voters).min(voters));
        let of_clients = || GroupId::of_clients().map(|group| &placed[group]);
        assert_eq!(placed[GroupId::SYSTEM].old.len(), voters);
        assert!(
            of_clients().all(|group| group.old.len() == replicas && group.old.contains(group.leader.as_ref().unwrap()))
        );
        let slack = usize::from(replicas < voters);
        assert!(
            most(of_clients().flat_map(|group| &group.old)) <= (6 * replicas).div_ceil(voters) + slack,
            "{voters}, {factor:?}"
        );
        assert!(
            most(of_clients().flat_map(|group| &group.leader)) <= 6_usize.div_ceil(voters) + slack,
            "{voters}, {factor:?}"
        );
    }
}

#[test]
fn a_further_voter_moves_at_most_twice_its_share() {
    for voters in 4..=9 {
        let (before, after) = (placed(voters - 1, Some(3)), placed(voters, Some(3)));
        let moved: usize =
            GroupId::of_clients().map(|group| after[group].old.difference(&before[group].old).count()).sum();
        assert!(moved <= 2 * 18_usize.div_ceil(voters), "{moved} of 18 replicas move to make {voters} voters");
    }
}

#[test]
fn a_group_may_use_what_the_others_leave_and_always_a_little() {
    let budget = Budget::new(2_800);
    let (mut one, other) = (budget.share(), budget.share());
    for (used, left) in [(1_000, 1_800), (2_800, 100), (9_000, 100)] {
        one.set(used);
        assert_eq!((one.bytes_max(), other.bytes_max()), (2_800, left));
    }
    drop(one);
    assert_eq!(other.bytes_max(), 2_800);
}

fn two_groups(journal: &SharedJournal) -> [Storage; 2] {
    [GroupId::SYSTEM, GroupId::of(&shard())].map(|group| Storage::open_unbounded(journal.of(group)).unwrap())
}

async fn indexes(storage: &mut Storage) -> Vec<u64> {
    storage.try_get_log_entries(..).await.unwrap().iter().map(|entry| entry.log_id.index).collect()
}

#[tokio::test(start_paused = true)]
async fn groups_share_a_sync_and_keep_their_own_records() {
    let disk = FakeDisk::new(1);
    let ([mut one, mut other], votes) = (two_groups(&disk.open_all().0), [Vote::new(1, 1), Vote::new(2, 2)]);
    tokio::try_join!(biased; one.save_vote(&votes[0]), other.save_vote(&votes[1])).unwrap();
    assert_eq!(disk.1.lock().batches.len(), 1);
    let [mut one, mut other] = two_groups(&disk.open_all().0);
    assert_eq!([one.read_vote().await.unwrap(), other.read_vote().await.unwrap()], votes.map(Some));
}

#[tokio::test(start_paused = true)]
async fn a_quiet_group_keeps_its_entries_but_not_the_journal_of_a_busy_one() {
    let disk = FakeDisk::new(1);
    disk.1.lock().snapshot_bytes = 1_024;
    let [mut quiet, mut busy] = two_groups(&disk.open_all().0);
    quiet.save_vote(&Vote::new(1, 1)).await.unwrap();
    quiet.blocking_append([0, 1].map(|index| blank_ent::<Types>(1, 1, index))).await.unwrap();
    for index in 1..300 {
        busy.purge(log_id::<Types>(1, 1, index - 1)).await.unwrap();
        busy.blocking_append([blank_ent::<Types>(1, 1, index)]).await.unwrap();
        quiet.repeat_if_overdue();
        assert!(disk.1.lock().batches.len() < 40);
        if index % 7 == 0 {
            [quiet, busy] = two_groups(&disk.open_all().0);
            assert_eq!((indexes(&mut quiet).await, indexes(&mut busy).await), (vec![0, 1], vec![index]));
            assert_eq!(quiet.read_vote().await.unwrap(), Some(Vote::new(1, 1)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_group_can_be_opened_again_or_discarded_while_another_goes_on() {
    let disk = FakeDisk::new(1);
    let journal = disk.open_all().0;
    let (part, [mut one, mut other]) = (journal.of(GroupId::SYSTEM), two_groups(&journal));
    one.blocking_append([blank_ent::<Types>(1, 1, 0)]).await.unwrap();
    one.close_after(async {}).await;
    one.save_vote(&Vote::new(1, 1)).await.unwrap_err();
    let mut again = Storage::open_unbounded(part.clone()).unwrap();
    assert_eq!(indexes(&mut again).await, [0]);
    again.close_after(async {}).await;
    drop(part.discard(7, true));
    other.blocking_append([blank_ent::<Types>(1, 1, 0)]).await.unwrap();

    let [mut one, mut other] = two_groups(&disk.open_all().0);
    assert_eq!((one.disk_id(), indexes(&mut one).await), (7, vec![]));
    assert_eq!((other.disk_id(), indexes(&mut other).await), (1, vec![0]));
}
