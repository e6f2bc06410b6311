//! Describes a blocking command, such as `BLPOP` or `XREAD BLOCK`: what it waits for, and what it runs once that is there. Pure.
//!
//! The waiting itself is done in `blocking/`.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::workspace::CommandFn;
use crate::collections::stream::StreamId;
use crate::store::flush_marker;
use crate::types::{Key, ValueType};

/// What a blocking command waits for.
pub(super) struct Wait {
    /// One of these keys has to have what is `awaited`.
    pub(super) keys: Vec<Key>,
    pub(super) awaited: Awaited,
    /// The key to which the command moves the element.
    pub(super) destination: Option<Key>,
    /// The Redis command that puts a popped element back if its client has left. `None` if there is a `destination`.
    pub(super) give_back_command: Option<&'static str>,
    /// `None` means no timeout.
    pub(super) timeout: Option<Duration>,
}

impl Wait {
    /// The keys whose writes may end the wait, each with a name that is the same for all who wait for the same thing in it.
    pub(super) fn queues(&self) -> Vec<(Key, Bytes)> {
        let each = |name: Bytes| self.keys.iter().map(move |key| (key.clone(), name.clone()));
        match &self.awaited {
            Awaited::Element(kind) => each(format!("{kind:?}").into()).collect(),
            Awaited::EntryAfter(starts) => {
                let name = |start: &ReadStart| format!("after {:?}", start.after.get()).into();
                self.keys.iter().cloned().zip(starts.iter().map(name)).collect()
            }
            // A flush deletes every group.
            Awaited::Undelivered { group, .. } => {
                each([b"group ", &**group].concat().into()).chain([(flush_marker(), Bytes::new())]).collect()
            }
        }
    }
}

/// What ends a blocking command's wait. A *try* is one run of the command's non-blocking form.
pub(super) enum Awaited {
    /// An element of a list or a sorted set. One try takes from one key.
    Element(ValueType),
    /// A stream entry after the id that is given for its key. The id for `$` is set when the wait begins. A try only reads.
    EntryAfter(Arc<[ReadStart]>),
    /// An entry not yet delivered to the group, or the deletion of the group. A try takes up to `count` entries from each key.
    Undelivered { group: Vec<u8>, count: usize },
}

impl Awaited {
    pub(super) fn is_element_of(&self, kind: ValueType) -> bool {
        matches!(self, Self::Element(wanted) if *wanted == kind)
    }

    pub(super) fn is_stream_wait(&self) -> bool {
        !matches!(self, Self::Element(_))
    }

    /// Whether the command writes nothing, as `XREAD` does.
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::EntryAfter(_))
    }
}

/// A blocking command. Blocking reads of streams count as pops too.
pub(super) struct BlockingPop {
    pub(super) wait: Wait,
    /// The non-blocking form of the command. Returns false if it has found nothing.
    pub(super) program: CommandFn<bool>,
}

/// Where an `XREAD` begins in one stream.
#[derive(Debug)]
pub(super) struct ReadStart {
    /// The id after which it reads. For `$` and `+` it is set once the command blocks.
    pub(super) after: OnceLock<StreamId>,
    /// `+`: the stream's last entry is read too.
    pub(super) includes_last: bool,
}
