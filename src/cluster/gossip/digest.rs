//! The wire form of the digests of chitchat, the gossip library. A digest lists the nodes that a node knows, each with the version
//! of its state. An exchange has three messages: SYN, SYN-ACK and ACK. Pure.
//!
//! A digest names every node, but chitchat assumes that each message is a UDP datagram. Its server stops if a digest
//! leaves no space in a datagram for its answer to a SYN. This program's transport allows larger messages. So chitchat is
//! never given a SYN. It gets the same digest as a SYN-ACK, and answers that with a full datagram of updates.
//!
//! ```text
//!   a                                   b
//!   ├─ SYN: digest of a ──────────────► │ b's chitchat gets it as a SYN-ACK without updates
//!   │ ◄─────── SYN-ACK: digest of b ────┤ built by `answer` in this file
//!   │ ◄─────── ACK: what a lacks ───────┤ chitchat's answer
//!   ├─ ACK: what b lacks ─────────────► │
//! ```
//!
//! Every message is one that chitchat itself might send, so nodes that use plain chitchat understand it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Heartbeat, NodeState, Serializable};

use super::PEERS_MAX;
use crate::types::{NAME_BYTES_MAX, NodeId};

/// The most entries in one digest, this node included. Each *incarnation* (one start of a node) has its own, so a node that restarts counts
/// twice for two minutes, and all may restart at once.
pub(super) const INCARNATIONS_MAX: usize = 2 * (PEERS_MAX + 1);
/// The largest entry: name, generation, IPv6 address and port, heartbeat and two versions.
const ENTRY_BYTES_MAX: usize = 2 + NAME_BYTES_MAX + 8 + 19 + 3 * 8;
/// The most that chitchat sends beside a digest: updates, which it limits to a UDP datagram, or the name of the cluster.
const REST_BYTES_MAX: usize = 64 * 1024;
/// The largest gossip message, in bytes: a digest of all nodes that a cluster may have, and what goes with it.
pub const GOSSIP_BYTES_MAX: usize = MESSAGE_HEADER.len() + 1 + 2 + INCARNATIONS_MAX * ENTRY_BYTES_MAX + REST_BYTES_MAX;

/// What every message begins with: chitchat's magic number, and the version of its protocol.
const MESSAGE_HEADER: [u8; 3] = [0x53, 0xb0, 0];
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
/// An empty list of updates.
const NO_UPDATES: u8 = 0;

/// A message with a digest.
pub(super) struct DigestMessage<'a> {
    /// The cluster that the message is for. Only a SYN has this.
    pub(super) cluster: Option<String>,
    /// Each node's id, and its whole entry as it is encoded.
    entries: Vec<(ChitchatId, Cow<'a, [u8]>)>,
    /// The encoded updates that follow the digest.
    updates: &'a [u8],
}

/// Why a node is left out of a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OmissionCause {
    /// Its name is not a valid node name.
    Name,
    /// More than [`INCARNATIONS_MAX`].
    TooMany,
}

/// True for messages that have a digest.
pub(super) fn is_digest_message(message: &[u8]) -> bool {
    message.strip_prefix(&MESSAGE_HEADER).is_some_and(|rest| matches!(rest, [SYN | SYN_ACK, ..]))
}

impl<'a> DigestMessage<'a> {
    /// Reads a message that [`is_digest_message`].
    pub(super) fn read(message: &'a [u8]) -> anyhow::Result<Self> {
        let mut rest = message.get(MESSAGE_HEADER.len()..).unwrap_or_default();
        let kind = u8::deserialize(&mut rest)?;
        let count = u16::deserialize(&mut rest)?;
        let mut entries = Vec::new();
        for _ in 0..count {
            let start = rest;
            let id = ChitchatId::deserialize(&mut rest)?;
            Heartbeat::deserialize(&mut rest)?;
            // The entry's two version numbers, which are not needed here.
            <[u8; 16]>::deserialize(&mut rest)?;
            entries.push((id, start.get(..start.len() - rest.len()).unwrap_or_default().into()));
        }
        if kind == SYN {
            return Ok(Self { cluster: Some(String::deserialize(&mut rest)?), entries, updates: &[NO_UPDATES] });
        }
        Ok(Self { cluster: None, entries, updates: rest })
    }

    /// Removes the unknown nodes that have an invalid name or do not fit beside those that are `known`, and reports each to `left_out`.
    pub(super) fn drop_invalid_and_excess(
        &mut self,
        known: &BTreeMap<ChitchatId, NodeState>,
        mut left_out: impl FnMut(&str, OmissionCause),
    ) {
        let mut incarnations = known.len();
        self.entries.retain(|(id, _)| {
            let cause = match id {
                id if known.contains_key(id) => return true,
                id if NodeId::parse(&id.node_id).is_err() => OmissionCause::Name,
                _ if incarnations >= INCARNATIONS_MAX => OmissionCause::TooMany,
                _ => {
                    incarnations += 1;
                    return true;
                }
            };
            left_out(&id.node_id, cause);
            false
        });
    }

    /// Limits the exchange to the nodes `in_scope`. For all other nodes, the peer appears to know exactly what is `known` here.
    pub(super) fn limit_to_scope(
        &mut self,
        known: &BTreeMap<ChitchatId, NodeState>,
        in_scope: impl Fn(&ChitchatId) -> bool,
    ) {
        self.entries.retain(|(id, _)| in_scope(id));
        let others = known.iter().filter(|(id, _)| !in_scope(id));
        self.entries.extend(others.map(|(id, state)| (id.clone(), entry(id, state).into())));
    }

    /// The message for chitchat: always a SYN-ACK.
    pub(super) fn into_message(self) -> anyhow::Result<ChitchatMessage> {
        let entries = self.entries.iter().map(|(_, entry)| &**entry);
        ChitchatMessage::deserialize(&mut &syn_ack(entries, self.updates)[..])
    }
}

/// The answer to a peer's SYN: a digest of what is `known` here.
pub(super) fn answer<'a>(known: impl Iterator<Item = (&'a ChitchatId, &'a NodeState)>) -> Vec<u8> {
    let entries: Vec<_> = known.map(|(id, state)| entry(id, state)).collect();
    syn_ack(entries.iter().map(Vec::as_slice), &[NO_UPDATES])
}

/// Opens an exchange with what is `known` here.
pub(super) fn syn<'a>(known: impl Iterator<Item = (&'a ChitchatId, &'a NodeState)>, cluster: &str) -> Vec<u8> {
    let entries: Vec<_> = known.map(|(id, state)| entry(id, state)).collect();
    with_digest(SYN, entries.iter().map(Vec::as_slice), &cluster.serialize_to_vec())
}

/// One node's entry in a digest, encoded as chitchat does it.
fn entry(id: &ChitchatId, state: &NodeState) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ENTRY_BYTES_MAX);
    id.serialize(&mut bytes);
    state.heartbeat().serialize(&mut bytes);
    state.last_gc_version().serialize(&mut bytes);
    state.max_version().serialize(&mut bytes);
    bytes
}

fn syn_ack<'a>(entries: impl Iterator<Item = &'a [u8]>, updates: &[u8]) -> Vec<u8> {
    with_digest(SYN_ACK, entries, updates)
}

/// A message of this `kind`: the head, the number of entries, the entries, and `rest`.
fn with_digest<'a>(kind: u8, entries: impl Iterator<Item = &'a [u8]>, rest: &[u8]) -> Vec<u8> {
    let (mut body, mut count) = (Vec::new(), 0_u16);
    for entry in entries.take(INCARNATIONS_MAX) {
        body.extend_from_slice(entry);
        count += 1;
    }
    [&MESSAGE_HEADER[..], &[kind], &count.to_le_bytes(), &body, rest].concat()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, SocketAddr};

    use proptest::prelude::*;

    use super::*;

    type Known = BTreeMap<ChitchatId, NodeState>;

    /// An id of the maximum length.
    fn id(node: usize, generation: u64) -> ChitchatId {
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, 7117));
        ChitchatId::new(format!("{node:0>NAME_BYTES_MAX$}"), generation, address)
    }

    /// This many nodes, each with this many incarnations.
    fn known(nodes: usize, generations: u64) -> Known {
        let ids = (0..nodes).flat_map(|node| (0..generations).map(move |generation| id(node, generation)));
        ids.map(|id| (id, NodeState::for_test())).collect()
    }

    /// The SYN of a peer that knows these nodes: a SYN-ACK with another kind byte, and the cluster's name in place of the updates.
    fn syn(known: &Known, cluster: &str) -> Vec<u8> {
        let mut message = answer(known.iter());
        message[MESSAGE_HEADER.len()] = SYN;
        message.pop();
        cluster.to_owned().serialize(&mut message);
        message
    }

    /// Calls `drop_invalid_and_excess`, and returns the nodes that it left out, with the leading zeros of their names removed.
    fn omitted(parsed: &mut DigestMessage<'_>, known: &Known) -> Vec<(String, OmissionCause)> {
        let mut left_out = Vec::new();
        parsed.drop_invalid_and_excess(known, |node, cause| {
            left_out.push((node.trim_start_matches('0').to_owned(), cause));
        });
        left_out
    }

    #[test]
    fn all_that_a_cluster_may_have_fits_one_message() {
        for (nodes, generations) in [(0, 1), (1, 1), (100, 1), (PEERS_MAX + 1, 1), (PEERS_MAX + 1, 2)] {
            let known = known(nodes, generations);
            let answer = answer(known.iter());
            // `+ 1`: the answer's `NO_UPDATES` byte is part of what `REST_BYTES_MAX` covers.
            assert!(answer.len() + REST_BYTES_MAX <= GOSSIP_BYTES_MAX + 1, "{nodes} nodes: {} bytes", answer.len());
            assert!(is_digest_message(&answer));
            let mut parsed = DigestMessage::read(&answer).unwrap();
            assert_eq!((parsed.entries.len(), &parsed.cluster), (known.len(), &None));
            assert_eq!(omitted(&mut parsed, &Known::new()), []);
            let message = parsed.into_message().unwrap();
            assert!(matches!(message, ChitchatMessage::SynAck { .. }));
            // chitchat encodes the parsed message to the same bytes.
            assert!(message.serialize_to_vec() == answer, "the message is encoded as it was received");
        }
    }

    #[test]
    fn a_syn_is_converted_to_a_syn_ack() {
        let known = known(3, 1);
        let syn = syn(&known, "blue");
        assert!(matches!(ChitchatMessage::deserialize(&mut &syn[..]), Ok(ChitchatMessage::Syn { .. })));
        let parsed = DigestMessage::read(&syn).unwrap();
        assert_eq!(parsed.cluster.as_deref(), Some("blue"));
        assert_eq!(parsed.into_message().unwrap().serialize_to_vec(), answer(known.iter()));
    }

    #[test]
    fn a_node_too_many_is_left_out_and_named() {
        let full = known(PEERS_MAX + 1, 2);
        let mut more = full.clone();
        more.insert(id(5000, 0), NodeState::for_test());
        let bytes = syn(&more, "blue");
        // The encoder cuts a digest off at the limit.
        assert!(DigestMessage::read(&bytes).unwrap().entries.len() == INCARNATIONS_MAX);

        // The receiver is at the limit. It keeps the entry of node 7, which it knows, and leaves out the unknown node 5000.
        let bytes = syn(&Known::from([id(7, 1), id(5000, 0)].map(|id| (id, NodeState::for_test()))), "blue");
        let mut parsed = DigestMessage::read(&bytes).unwrap();
        assert_eq!(omitted(&mut parsed, &full), [("5000".to_owned(), OmissionCause::TooMany)]);
        assert_eq!(parsed.entries.len(), 1, "the other is known");
    }

    #[test]
    fn an_invalid_node_name_is_left_out() {
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, 7117));
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        let bad = [long.as_str(), "a b", ""].map(|name| (ChitchatId::new(name, 1, address), NodeState::for_test()));
        let bytes = syn(&Known::from(bad), "blue");
        let mut parsed = DigestMessage::read(&bytes).unwrap();
        assert!(omitted(&mut parsed, &Known::new()).iter().all(|(_, cause)| *cause == OmissionCause::Name));
        assert!(parsed.entries.is_empty());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
            (at, to) in (any::<prop::sample::Index>(), any::<u8>()),
        ) {
            let mut damaged = syn(&known(1, 1), "blue");
            *at.get_mut(&mut damaged) = to;
            for message in [bytes, damaged] {
                let _ = is_digest_message(&message);
                let _ = DigestMessage::read(&message).map(DigestMessage::into_message);
            }
        }
    }
}
