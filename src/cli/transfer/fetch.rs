//! Reads many keys in one pipeline, each by `DUMP`, for an import or export.

use super::link::{BATCH_REPLY_BYTES_MAX, Link, StepFailure};
use super::server::Server;
use crate::cli::failure::Failure;
use crate::cli::wire::{Frame, Pipeline};

/// The total `MEMORY USAGE` of the keys in one pipeline. A larger key is read in chunks, as its `DUMP` would block the server.
pub(super) const DUMPS_BYTES_MAX: usize = 4 * 1024 * 1024;

pub(super) enum Fetched {
    Absent,
    /// `expires_at` is in Unix milliseconds.
    Dump {
        dump: Vec<u8>,
        expires_at: Option<i64>,
    },
    /// It has to be read in chunks.
    Large,
    /// The server answered with an error that concerns only this key.
    Refused(String),
}

/// Goes through keys in their order, as many at a time as fit in memory.
pub(super) struct Fetcher<'a> {
    keys: &'a [Vec<u8>],
    sizes: std::vec::IntoIter<usize>,
}

impl<'a> Fetcher<'a> {
    /// Asks for each key's size. If the server refuses `MEMORY USAGE`, all sizes count as zero. A large value is then recognized only
    /// when its dump exceeds the budget for replies, and is discarded.
    pub(super) async fn new(link: &mut Link<'_>, keys: &'a [Vec<u8>]) -> Result<Self, Failure> {
        let mut queries = Pipeline::default();
        keys.iter().for_each(|key| queries.push(&[b"MEMORY", b"USAGE", key]));
        // The replies are numbers, so the budget for their strings is 0.
        let sizes: Vec<_> = link.ask_all(&queries, 0).await?.iter().map(|size| size.number().unwrap_or(0)).collect();
        Ok(Self { keys, sizes: sizes.into_iter() })
    }

    /// Fetches the next keys, up to about `DUMPS_BYTES_MAX` together. `None` once all are done.
    pub(super) async fn next(
        &mut self,
        server: &Server,
        link: &mut Link<'_>,
    ) -> Result<Option<Vec<(&'a [u8], Fetched)>>, Failure> {
        let (mut queries, mut asked, mut bytes) = (Pipeline::default(), Vec::new(), 0);
        while bytes < DUMPS_BYTES_MAX
            && let Some((key, size)) = self.keys.split_off_first().zip(self.sizes.next())
        {
            let is_large = size > DUMPS_BYTES_MAX;
            if !is_large {
                queries.push(&[b"DUMP", key]);
                ask_expiry(server, key, &mut queries);
                bytes += size;
            }
            asked.push((key.as_slice(), is_large));
        }
        let mut replies = link.ask_all(&queries, BATCH_REPLY_BYTES_MAX).await?.into_iter();
        let mut fetched = Vec::with_capacity(asked.len());
        for (key, is_large) in asked {
            if is_large {
                fetched.push((key, Fetched::Large));
                continue;
            }
            let found = match (replies.next().unwrap_or_default(), expiry(server, link, &mut replies)) {
                (Frame::Error(line), _) => Err(link.step_failure(&line)),
                (_, Err(step_failure)) => Err(step_failure),
                (Frame::Nil, _) | (_, Ok(KeyExpiry::Absent)) => Ok(Fetched::Absent),
                (Frame::Text(dump), Ok(KeyExpiry::Present { expires_at })) => Ok(Fetched::Dump { dump, expires_at }),
                // The dump did not fit in the memory budget, and was dropped.
                _ => Ok(Fetched::Large),
            };
            match found {
                Ok(found) => fetched.push((key, found)),
                Err(StepFailure::KeyError(why)) => fetched.push((key, Fetched::Refused(why))),
                Err(other) => return Err(other.into_failure()),
            }
        }
        Ok(Some(fetched).filter(|fetched| !fetched.is_empty()))
    }
}

/// Asks for the absolute expiry time, because a time to live would be extended by however long the copy takes. Servers before version 7
/// lack `PEXPIRETIME`, so `expiry` adds their `PTTL` to their `TIME`.
pub(super) fn ask_expiry(server: &Server, key: &[u8], queries: &mut Pipeline) {
    if server.is_version_7 {
        queries.push(&[b"PEXPIRETIME", key]);
    } else {
        queries.push(&[b"TIME"]);
        queries.push(&[b"PTTL", key]);
    }
}

pub(super) enum KeyExpiry {
    /// The key has no value.
    Absent,
    /// `expires_at` is in Unix milliseconds, and `None` for a key that never expires.
    Present { expires_at: Option<i64> },
}

/// Takes the replies to [`ask_expiry`].
pub(super) fn expiry(
    server: &Server,
    link: &Link<'_>,
    replies: &mut impl Iterator<Item = Frame>,
) -> Result<KeyExpiry, StepFailure> {
    let now = (!server.is_version_7).then(|| replies.next().unwrap_or_default());
    let reply = replies.next().unwrap_or_default();
    let base_millis = now.map_or(Ok(0), |now| now.millis().ok_or_else(|| link.unexpected("TIME", &now)))?;
    match reply {
        Frame::Integer(-2) => Ok(KeyExpiry::Absent),
        Frame::Integer(-1) => Ok(KeyExpiry::Present { expires_at: None }),
        Frame::Integer(millis) => Ok(KeyExpiry::Present { expires_at: Some(base_millis.saturating_add(millis)) }),
        other => Err(link.unexpected(if server.is_version_7 { "PEXPIRETIME" } else { "PTTL" }, &other)),
    }
}
