//! The configuration that a node starts with: the one on its disk, or the one from the configuration file if the cluster
//! has never written one.

use crate::cluster::identity::FoundingId;
use crate::cluster::membership::{InvalidMembership, Membership};
use crate::replication::journal::{JournalError, Recovered};
use crate::replication::register::Address;
use crate::store::update::Op;
use crate::store::{self, Store, StoredRow};
use crate::types::{Key, ShardId};

/// The key of the founding's id in the system shard.
pub(crate) const FOUNDING_KEY: &str = "founding";

pub(in crate::replication::quorum) fn founding_id_in(op: &Op) -> Option<FoundingId> {
    FoundingId::parse(op.value()?.as_bytes())
}

/// The register that holds the configuration.
pub(in crate::replication::quorum) fn configuration_address() -> Address {
    Address { shard: ShardId::system(), key: Key::configuration() }
}

/// A configuration, and the row it was read from.
#[derive(Debug, Clone)]
pub struct InstalledMembership {
    pub membership: Membership,
    /// `None` if no configuration has been written yet.
    pub(in crate::replication::quorum) row: Option<StoredRow>,
    pub(crate) founding: Option<FoundingId>,
}

impl InstalledMembership {
    /// Reads the configuration from the shard file, or from the journal's chosen records if those are newer. If neither has one, uses
    /// `initial`, the membership that the configuration file names.
    pub async fn read(store: &Store, recovered: &Recovered, initial: Membership) -> Result<Self, StartError> {
        let Address { shard, key } = configuration_address();
        let founding = match Key::parse(FOUNDING_KEY) {
            Ok(key) => newest_row(store, recovered, &shard, &key).await?.and_then(|row| founding_id_in(&row.op)),
            Err(_) => None,
        };
        let Some(row) = newest_row(store, recovered, &shard, &key).await? else {
            return Ok(Self { membership: initial, row: None, founding });
        };
        let value = row.op.value().map(|value| Membership::decode(value.as_bytes()));
        match value.unwrap_or(Err(InvalidMembership::NoVoters)) {
            Ok(membership) => Ok(Self { membership, row: Some(row), founding }),
            Err(why) => Err(StartError::Configuration { shard, why }),
        }
    }
}

pub(crate) async fn newest_row(
    store: &Store,
    recovered: &Recovered,
    shard: &ShardId,
    key: &Key,
) -> Result<Option<StoredRow>, store::Error> {
    let stored = match store.find(shard).await? {
        Some(open) => open.stored(key)?,
        None => None,
    };
    let replayed = recovered.chosen.iter().filter(|(address, _)| address.shard == *shard && address.key == *key);
    let replayed =
        replayed.map(|(_, record)| StoredRow { op: record.op.clone(), upd: record.upd, ballot: record.ballot });
    Ok(replayed.chain(stored).max_by_key(|row| row.ballot))
}

/// Why the driver did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The journal cannot go on.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The shard of the cluster's configuration cannot be opened.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The stored configuration cannot be decoded.
    #[error("{shard}: the cluster's configuration: {why}; start the version that wrote it")]
    Configuration {
        /// The shard that holds it.
        shard: ShardId,
        /// What is wrong with it.
        why: InvalidMembership,
    },
}
