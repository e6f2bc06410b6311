//! The most recent slow commands, for `SLOWLOG`. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::args::Args;
use crate::types::ShardId;

/// Redis' defaults: the duration from which a command is slow, and the length of the log.
pub(super) const SLOW_LOG_THRESHOLD: Duration = Duration::from_millis(10);
pub(super) const ENTRIES_MAX: usize = 128;

/// How much of a command is kept: the number of words (its name and arguments), the bytes of each, and the bytes of all together.
const WORDS_MAX: usize = 8;
const WORD_BYTES_MAX: usize = 96;
const HEAD_BYTES_MAX: usize = 192;

/// The start of a command. It is recorded for every command, so it must not allocate.
#[derive(Debug, Clone)]
pub(super) struct CommandPrefix {
    /// The kept bytes of the first words, back to back.
    bytes: [u8; HEAD_BYTES_MAX],
    /// The full length of each of the first words.
    lengths: [u32; WORDS_MAX],
    /// The number of words in the whole command.
    count: usize,
}

impl Default for CommandPrefix {
    fn default() -> Self {
        Self { bytes: [0; HEAD_BYTES_MAX], lengths: [0; WORDS_MAX], count: 0 }
    }
}

impl CommandPrefix {
    pub(super) fn set(&mut self, args: Args<'_>) {
        self.count = args.len();
        let mut free = &mut self.bytes[..];
        for (word, length) in args.from(0).zip(&mut self.lengths) {
            *length = u32::try_from(word.len()).unwrap_or(u32::MAX);
            let (kept, _) = word.split_at(word.len().min(WORD_BYTES_MAX).min(free.len()));
            let (place, rest) = free.split_at_mut(kept.len());
            place.copy_from_slice(kept);
            free = rest;
        }
    }

    /// The first `words_max` words, with Redis' notes on what is left out.
    pub(super) fn words(&self, words_max: usize) -> Vec<Vec<u8>> {
        let (mut words, mut left) = (Vec::new(), &self.bytes[..]);
        for length in self.lengths.iter().take(self.count.min(words_max)).map(|length| *length as usize) {
            let (kept, rest) = left.split_at(length.min(WORD_BYTES_MAX).min(left.len()));
            let note =
                if length > kept.len() { format!("... ({} more bytes)", length - kept.len()) } else { String::new() };
            words.push([kept, note.as_bytes()].concat());
            left = rest;
        }
        let more = self.count - words.len();
        words.extend((more > 0).then(|| format!("... ({more} more arguments)").into_bytes()));
        words
    }
}

#[derive(Debug, Clone)]
pub(super) struct SlowCommand {
    /// Only callers that may read this shard see the entry.
    pub(super) shard: ShardId,
    pub(super) unix_seconds: i64,
    pub(super) took: Duration,
    pub(super) words: Vec<Vec<u8>>,
    pub(super) address: String,
    pub(super) client_name: Bytes,
}

#[derive(Debug, Default)]
pub(super) struct SlowLog {
    /// The newest first, each with its number.
    entries: VecDeque<(i64, SlowCommand)>,
    added: i64,
}

impl SlowLog {
    pub(super) fn add(&mut self, command: SlowCommand) {
        self.entries.truncate(ENTRIES_MAX - 1);
        self.entries.push_front((self.added, command));
        self.added += 1;
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &(i64, SlowCommand)> {
        self.entries.iter()
    }

    /// Removes the entries of the shards that `matches_filter` selects.
    pub(super) fn remove(&mut self, matches_filter: impl Fn(&ShardId) -> bool) {
        self.entries.retain(|(_, command)| !matches_filter(&command.shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resp::inline::OwnedArgs;

    #[test]
    fn a_head_says_what_it_leaves_out() {
        let (long, mut head) = ("x".repeat(100), CommandPrefix::default());
        let shown = |head: &CommandPrefix, words_max| head.words(words_max).join(&b' ').escape_ascii().to_string();
        head.set(OwnedArgs::parse_inline(format!("MSET a {long} b {long} c 3 d 4 e 5\r\n").as_bytes()).unwrap().args());
        // The first value is cut at 96 bytes, and the second at 90, where the 192 bytes in all are used up. Nothing is kept of the three
        // words after it, and the last three are beyond the limit of 8 words.
        let (first, second, none) = (&long[..96], &long[..90], "... (1 more bytes)");
        let all = format!("MSET a {first}... (4 more bytes) b {second}... (10 more bytes) {none} {none} {none}");
        assert_eq!(shown(&head, usize::MAX), format!("{all} ... (3 more arguments)"));
        head.set(OwnedArgs::parse_inline(b"GET k\r\n").unwrap().args());
        assert_eq!([shown(&head, 9), shown(&head, 1)], ["GET k", "GET ... (1 more arguments)"]);
    }
}
