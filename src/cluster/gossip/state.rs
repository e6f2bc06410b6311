//! A node's *card*: the state that it publishes about itself, encoded as the keys and values that gossip carries.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::cluster::memory::DiskReport;
use crate::store::digest::Root;
use crate::types::{Ballot, Slot, StorageId};

/// The state that a node publishes about itself. Small on purpose: a large state delays the return of a node that was away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipedState {
    /// Where others reach it.
    pub address: SocketAddr,
    /// The id of its data directory.
    pub storage_id: StorageId,
    /// Its slot, which makes its ballots unique. `None` until it is a member.
    pub slot: Option<Slot>,
    /// The epoch that it has installed.
    pub epoch: u64,
    /// A random number that its process drew at its start; see [`DiskReport::run`].
    pub run: u64,
    /// Its clock ceiling, as durable on its disk: it has promised or accepted no ballot above this.
    pub ceiling: Ballot,
    /// Its journal position, as durable on its disk.
    pub position: u64,
    /// The newest protocol version that it speaks.
    pub protocol: u16,
    /// How often its data directory was opened.
    pub boot: u64,
    /// Shards that it holds open.
    pub open_shards: u64,
    /// Accepted frames that it does not yet know to be chosen.
    pub pending_frames: u64,
    /// Committed frames that wait for their shard file.
    pub lag_frames: u64,
    /// Whether it is ready to serve clients.
    pub ready: bool,
    /// The root hash of all its rows. `None` if that is unknown, or in the format of another version.
    pub root: Option<Root>,
}

/// The key that says that the node is shutting down on purpose.
const LEFT: &str = "left";
/// The key of the root hash. Its value is a format prefix followed by hexadecimal digits. A card may lack it.
const ROOT: &str = "root";
const ROOT_FORMAT: &str = "1-";
/// The key of the node's program version, sent beside its card. Nodes of the first release neither send nor read it.
pub(super) const VERSION: &str = "version";
const VERSION_BYTES_MAX: usize = 64;
/// The node's load and resources as JSON, beside its card. Nodes that do not know the key pass it on.
pub(super) const VITALS: &str = "vitals";
pub(super) const VITALS_BYTES_MAX: usize = 1024;
/// Its `store.value_size_max` in bytes.
pub(super) const VALUE_BYTES_MAX: &str = "value_size_max";
/// Every key a complete card has.
const KEYS: [&str; 13] = [
    "address",
    "storage_id",
    "slot",
    "epoch",
    "run",
    "ceiling",
    "position",
    "protocol",
    "boot",
    "open_shards",
    "pending_frames",
    "lag_frames",
    "ready",
];

impl GossipedState {
    /// The part that describes the node's disk, by which peers detect that the disk has lost data.
    #[must_use]
    pub fn figures(&self) -> DiskReport {
        DiskReport { storage_id: self.storage_id, run: self.run, ceiling: self.ceiling, position: self.position }
    }

    /// The card as keys and values, all keys always, so that setting them all over again is harmless. `left` announces a shutdown.
    pub(super) fn pairs(&self, left: bool) -> Vec<(&'static str, String)> {
        let values = [
            self.address.to_string(),
            self.storage_id.to_string(),
            self.slot.map_or_else(String::new, |slot| slot.number().to_string()),
            self.epoch.to_string(),
            self.run.to_string(),
            self.ceiling.to_string(),
            self.position.to_string(),
            self.protocol.to_string(),
            self.boot.to_string(),
            self.open_shards.to_string(),
            self.pending_frames.to_string(),
            self.lag_frames.to_string(),
            self.ready.to_string(),
        ];
        let mut pairs: Vec<_> = KEYS.into_iter().zip(values).collect();
        let root = self.root.map_or_else(String::new, |root| format!("{ROOT_FORMAT}{:016x}", root.0));
        pairs.push((ROOT, root));
        if left {
            pairs.push((LEFT, true.to_string()));
        }
        pairs
    }

    /// Reads a card, and whether its node has announced that it is leaving. Keys of later versions are skipped. Returns
    /// `None` while some keys have not arrived yet. An error names the key whose value is invalid.
    pub(super) fn read<'a>(
        pairs: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Option<(Self, bool)>, &'static str> {
        let pairs: BTreeMap<&str, &str> = pairs.collect();
        if KEYS.iter().any(|key| !pairs.contains_key(key)) {
            return Ok(None);
        }
        Ok(Some((Self::parse(&pairs)?, pairs.contains_key(LEFT))))
    }

    fn parse(pairs: &BTreeMap<&str, &str>) -> Result<Self, &'static str> {
        fn field<T: std::str::FromStr>(pairs: &BTreeMap<&str, &str>, key: &'static str) -> Result<T, &'static str> {
            pairs.get(key).and_then(|value| value.parse().ok()).ok_or(key)
        }
        let storage_id: String = field(pairs, "storage_id")?;
        Ok(Self {
            address: field(pairs, "address")?,
            storage_id: StorageId::try_from(storage_id).map_err(|_| "storage_id")?,
            slot: match pairs.get("slot") {
                Some(&"") => None,
                _ => Some(Slot::new(field(pairs, "slot")?).ok_or("slot")?),
            },
            epoch: field(pairs, "epoch")?,
            run: field(pairs, "run")?,
            ceiling: Ballot(field(pairs, "ceiling")?),
            position: field(pairs, "position")?,
            protocol: field(pairs, "protocol")?,
            boot: field(pairs, "boot")?,
            open_shards: field(pairs, "open_shards")?,
            pending_frames: field(pairs, "pending_frames")?,
            lag_frames: field(pairs, "lag_frames")?,
            ready: field(pairs, "ready")?,
            root: pairs.get(ROOT).and_then(|root| root.strip_prefix(ROOT_FORMAT)).and_then(parse_root),
        })
    }
}

/// Whether it can be shown as a version.
pub(super) fn is_version(text: &str) -> bool {
    (1..=VERSION_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn parse_root(digits: &str) -> Option<Root> {
    u64::from_str_radix(digits, 16).ok().map(Root)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn card() -> GossipedState {
        GossipedState {
            address: "[fd00::7]:7117".parse().unwrap(),
            storage_id: StorageId(0xfeed),
            slot: Slot::new(4094),
            epoch: 3,
            run: u64::MAX,
            ceiling: Ballot(i64::MAX),
            position: 8,
            protocol: 1,
            boot: u64::MAX,
            open_shards: 4,
            pending_frames: 5,
            lag_frames: 6,
            ready: true,
            root: Some(Root(0xbeef)),
        }
    }

    fn read(pairs: &[(&str, String)]) -> Result<Option<(GossipedState, bool)>, &'static str> {
        GossipedState::read(pairs.iter().map(|(key, value)| (*key, value.as_str())))
    }

    #[test]
    fn a_card_survives_the_way_through_text() {
        assert_eq!(read(&card().pairs(false)), Ok(Some((card(), false))));
        assert_eq!(read(&card().pairs(true)), Ok(Some((card(), true))));
    }

    #[test]
    fn keys_of_later_versions_are_skipped_and_missing_ones_waited_for() {
        let mut pairs = card().pairs(false);
        pairs.push(("colour", "sea".into()));
        assert_eq!(read(&pairs), Ok(Some((card(), false))));
        for (missing, key) in KEYS.iter().enumerate() {
            let mut pairs = card().pairs(false);
            pairs.remove(missing);
            assert_eq!(read(&pairs), Ok(None), "without {key}");
        }
    }

    #[test]
    fn a_root_that_is_missing_or_in_another_format_is_unknown() {
        let rootless = GossipedState { root: None, ..card() };
        assert_eq!(read(&rootless.pairs(false)), Ok(Some((rootless.clone(), false))));
        for other in [None, Some(""), Some("2-00ff"), Some("1-xyz"), Some("00ff")] {
            let mut pairs = card().pairs(false);
            pairs.retain(|(key, _)| *key != ROOT);
            pairs.extend(other.map(|value| (ROOT, value.to_owned())));
            assert_eq!(read(&pairs), Ok(Some((rootless.clone(), false))), "{other:?}");
        }
    }

    #[test]
    fn a_value_out_of_bounds_is_named() {
        // One invalid value for each of `KEYS`, in their order.
        let bad = ["nowhere", "xyz", "4096", "-1", "x", "high", "", "65536", "", "1.5", "-2", "many", "perhaps"];
        for (at, bad) in bad.iter().enumerate() {
            let mut pairs = card().pairs(false);
            pairs[at].1 = (*bad).to_owned();
            assert_eq!(read(&pairs), Err(KEYS[at]));
        }
    }

    proptest! {
        #[test]
        fn any_text_is_read_without_a_panic(at in 0..KEYS.len(), text in ".{0,40}") {
            let mut pairs = card().pairs(false);
            pairs[at].1 = text;
            let _ = read(&pairs);
        }
    }
}
