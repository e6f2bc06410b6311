//! What Redis leaves open about collections, and so is not compared.

use super::servers::Answer;
use super::{Words, is};

/// Whether the effect of a command is up to chance, or to how a server keeps its elements.
pub(super) fn is_open(words: &Words) -> bool {
    let has = |names| words.iter().any(|word| is(word, names));
    let at = |place: usize| words.get(place).map_or(&[][..], Vec::as_slice);
    let by_name = has("bylex zrangebylex zrevrangebylex zlexcount zremrangebylex");
    let unsorted = words.windows(2).any(|pair| is(&pair[0], "by") && !pair[1].contains(&b'*'));
    by_name && at(1) != b"x"
        || is(at(0), "zadd") && at(1) == b"x" && words.iter().skip(2).step_by(2).any(|score| score != b"0")
        || is(at(0), "spop") && at(2) != b"99"
        || is(at(0), "hscan sscan zscan") && at(2) != b"0"
        || unsorted && !is(at(1), "l l2")
        || at(0).to_ascii_lowercase().starts_with(b"geo")
            && !(at(1) == b"g" || is(at(0), "geosearchstore") && at(2) == b"g")
        || has("geosearch georadius georadius_ro georadiusbymember georadiusbymember_ro") && !has("asc desc")
}

/// Whether two answers differ only in order or by chance, where the command allows that.
pub(super) fn agree(name: &[u8], want: &Answer, got: &Answer) -> bool {
    let same_members =
        |want: &Answer, got: &Answer| want.head == got.head && want.items.iter().all(|item| got.items.contains(item));
    match (want.head[0], &want.items[..], &got.items[..]) {
        (b'$', ..) if is(name, "srandmember hrandfield zrandmember") => {
            got.head[0] == b'$' && want.number().min(got.number()) >= Some(0)
        }
        _ if is(name, "srandmember hrandfield zrandmember") => want.head == got.head,
        (_, [cursor, want], [ours, got]) if is(name, "sscan") => cursor == ours && same_members(want, got),
        // SORT turns a sorted set of Redis into a table.
        (_, [cursor, want], [ours, got]) if is(name, "zscan") => cursor == ours && want.head == got.head,
        _ => is(name, "smembers sunion sinter sdiff spop") && same_members(want, got),
    }
}
