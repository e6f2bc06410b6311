//! What depends on the clock or on Redis' radix tree, and so is not compared; and dumps of streams.

use super::servers::{Answer, Connection, Servers, shown};
use super::{Words, is, words};

/// Whether a command depends on how many milliseconds pass, or on how many entries a node of the radix tree has. Nor may one wait.
pub(super) fn is_open(rule: &str, words: &Words) -> bool {
    let at = |place: usize| words.get(place).map_or(&[][..], Vec::as_slice);
    let is_brief = |word: &[u8]| shown(word).parse().is_ok_and(|millis: i64| (1..1_000_000).contains(&millis));
    let behind = |names| words.windows(2).filter(move |pair| is(&pair[0], names)).map(|pair| &pair[1][..]);
    is(at(0), "xclaim xautoclaim") && is_brief(at(4))
        || is(at(0), "xpending") && behind("idle").any(is_brief)
        || is(at(0), "xadd xtrim") && behind("limit").any(|limit| limit != b"0") && behind("~").count() > 0
        || rule != "queued" && behind("block").count() > 0
}

/// Times may differ by a minute. Counts in these answers differ from Redis' by less, so they are told by where they stand.
pub(super) fn agree(name: &[u8], want: &Answer, got: &Answer) -> bool {
    let is_pending = want.items.len() == 4 && want.items[0].head[0] == b'$' && want.items[2].head[0] == b':';
    let is_owned = want.items.len() == 3 && want.items[0].head[0] == b'$' && is(name, "xinfo");
    let item_agrees = |(place, (one, other)): (usize, (&Answer, &Answer))| {
        let field = place.checked_sub(1).map_or(&[][..], |before| &want.items[before].bulk);
        let is_time =
            is(field, "idle inactive seen-time active-time") || is_pending && place == 2 || is_owned && place == 1;
        match (one.head[0], one.number(), other.number()) {
            _ if is(field, "radix-tree-keys radix-tree-nodes") => true,
            (b':', Some(one), Some(other)) if is_time => (one - other).abs() < 60_000 && (one < 0) == (other < 0),
            _ => agree(name, one, other),
        }
    };
    (&want.head, &want.bulk) == (&got.head, &got.bulk) && want.items.iter().zip(&got.items).enumerate().all(item_agrees)
}

async fn fill(server: &mut Connection, entries: usize, width: usize) {
    server.ask(&["DEL", "a"]).await;
    let mut lines = vec!["XGROUP CREATE a g 0 MKSTREAM".to_owned(), "XGROUP CREATE a %00 $ ENTRIESREAD 0".to_owned()];
    let fields = |n: usize| if n.is_multiple_of(7) { "other 1 f" } else { "f" };
    lines.extend(
        (1..=entries).map(|n| format!("XADD a {}-{} {} {:x>width$}", n.pow(5), 9 - n % 10, fields(n), n.pow(3))),
    );
    lines.extend(
        ["XREADGROUP GROUP g c COUNT 120 STREAMS a >", "XREADGROUP GROUP g d COUNT 5 STREAMS a >"].map(str::to_owned),
    );
    lines.extend(["XDEL a 32-7", "XACK a g 1-8", "XGROUP CREATECONSUMER a g idle"].map(str::to_owned));
    for line in lines {
        assert_eq!(server.ask(&words(&line)).await.error(), None, "{line}");
    }
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn each_restores_the_streams_that_the_other_dumps() {
    let mut servers = Servers::start().await;
    let (mut from, mut to) = (&mut servers.ours, &mut servers.redis);
    for (entries, width) in [(0, 0), (3, 0), (350, 0), (150, 130), (3, 5_000), (3, 16_378)] {
        for _ in 0..2 {
            fill(from, entries, width).await;
            let dumped = from.ask(&["DUMP", "a"]).await.bulk;
            assert_eq!(to.ask(&[&b"RESTORE"[..], b"b", b"0", &dumped, b"REPLACE"]).await.error(), None, "{entries}");
            for look in ["XINFO STREAM _ FULL COUNT 0", "XREVRANGE _ + -"] {
                let [there, here] = ["a", "b"].map(|key| words(&look.replace('_', key)));
                assert!(agree(b"xinfo", &from.ask(&there).await, &to.ask(&here).await), "{look}: {entries} of {width}");
            }
            std::mem::swap(&mut from, &mut to);
        }
    }
}
