//! Helpers for the text of keys: keys that name their own namespace, and the end of the range of keys under a prefix.
//!
//! A key can be any text. But a *canonical* key, of the form `<kind>/<namespace>/<rest>`, says which namespace, and so which shard, it
//! belongs to: `wf/payments/order-1/run-1` has the kind `wf` and the namespace `payments`. A Redis connection that spans a whole org
//! routes such keys by that (`api/resp/keyspace.rs`). The kinds are those of an application that runs workflows; the store gives their
//! values no meaning.

/// The first segments that make a key canonical. Their layouts are:
///
/// ```text
/// ns/<namespace> (the registry of namespaces)
/// wf/<namespace>/<workflow id>/<run id>
/// wfh/<namespace>/<workflow id>/<run id>/<event id>
/// sc/<namespace>/<schedule id>
/// bt/<namespace>/<batch id>
/// dp/<namespace>/<deployment name>
/// nx/<namespace>/<endpoint name>
/// id/<namespace>/<email>
/// sa/<namespace>/<attribute name>
/// idem/<namespace>/<workflow id>/<request id>
/// ```
pub const CANONICAL_KINDS: [&str; 10] = ["ns", "wf", "wfh", "sc", "bt", "dp", "nx", "id", "sa", "idem"];

/// The kinds that can be listed across namespaces: a list of just `ns/` (all namespaces) or `nx/` (all endpoints) covers every shard of
/// the org. Any other prefix is listed from a single shard.
pub const CROSS_NAMESPACE_KINDS: [&str; 2] = ["ns", "nx"];

/// Splits a key at its first two slashes into `(kind, namespace, rest)`, without checking the kind. `None` if the key has no slash or
/// begins with one. The rest is empty if there is no second slash (`wf/x` gives namespace `x`).
#[must_use]
pub fn ns_from_key(key: &str) -> Option<(&str, &str, &str)> {
    let (kind, tail) = key.split_once('/')?;
    if kind.is_empty() {
        return None;
    }
    let (namespace, rest) = tail.split_once('/').unwrap_or((tail, ""));
    Some((kind, namespace, rest))
}

/// Splits the prefix of a list request into `(kind, namespace, suffix)`. Unlike a key, a prefix may stop anywhere, so missing parts are
/// empty.
#[must_use]
pub fn split_prefix(prefix: &str) -> (&str, &str, &str) {
    let (kind, tail) = prefix.split_once('/').unwrap_or((prefix, ""));
    let (namespace, suffix) = tail.split_once('/').unwrap_or((tail, ""));
    (kind, namespace, suffix)
}

/// Whether a list of this prefix covers every shard of the org: a bare `kind/` of [`CROSS_NAMESPACE_KINDS`].
#[must_use]
pub fn is_cross_namespace_prefix(prefix: &str) -> bool {
    prefix.strip_suffix('/').is_some_and(|kind| CROSS_NAMESPACE_KINDS.contains(&kind))
}

/// The exclusive upper bound of the keys that begin with `prefix`, for range queries: `ab` gives `ac`. `None` if there is no bound, as
/// for the empty prefix. UTF-8 sorts as code points do, so the last character that has a successor is replaced by it.
pub(super) fn prefix_end(prefix: &str) -> Option<String> {
    let mut head = prefix.to_owned();
    while let Some(last) = head.pop() {
        // U+D800 to U+DFFF are surrogates, which are not characters, so the successor of U+D7FF is U+E000.
        let after_gap = if last == '\u{d7ff}' { Some('\u{e000}') } else { char::from_u32(u32::from(last) + 1) };
        if let Some(next) = after_gap {
            head.push(next);
            return Some(head);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_name_their_namespace() {
        assert_eq!(ns_from_key("ns/foo"), Some(("ns", "foo", "")));
        assert_eq!(ns_from_key("sc/sched/abc"), Some(("sc", "sched", "abc")));
        assert_eq!(ns_from_key("wf/x"), Some(("wf", "x", "")));
        assert_eq!(ns_from_key("wfh/ns/wf/run/1"), Some(("wfh", "ns", "wf/run/1")));
        for none in ["", "plain", "/leading", "/"] {
            assert_eq!(ns_from_key(none), None, "{none:?}");
        }
    }

    #[test]
    fn prefixes_are_split_and_only_bare_ns_and_nx_cross_namespaces() {
        assert_eq!(split_prefix("wf/pay/a"), ("wf", "pay", "a"));
        assert_eq!(split_prefix("wf/pay/"), ("wf", "pay", ""));
        assert_eq!(split_prefix("ns/"), ("ns", "", ""));
        assert_eq!(split_prefix("ns"), ("ns", "", ""));
        assert!(is_cross_namespace_prefix("ns/") && is_cross_namespace_prefix("nx/"));
        for single in ["", "ns", "wf/", "ns/a", "ns//", "/"] {
            assert!(!is_cross_namespace_prefix(single), "{single:?}");
        }
    }

    #[test]
    fn the_end_of_a_prefix_increments_its_last_character() {
        assert_eq!(prefix_end("a").as_deref(), Some("b"));
        assert_eq!(prefix_end("a\u{7f}").as_deref(), Some("a\u{80}"));
        assert_eq!(prefix_end("\u{d7ff}").as_deref(), Some("\u{e000}"));
        assert_eq!(prefix_end("a\u{10ffff}\u{10ffff}").as_deref(), Some("b"));
        assert_eq!(prefix_end("\u{10ffff}"), None);
        assert_eq!(prefix_end(""), None);
    }

    proptest! {
        // A key lies between a prefix and its end exactly if it begins with the prefix. Prefixes are printable characters (`\PC`), or
        // those next to the surrogates and to the last code point. `under` makes the key begin with the prefix.
        #[test]
        fn the_end_divides_exactly(prefix in "\\PC{0,3}|[\u{10fffe}\u{10ffff}\u{d7ff}\u{e000}az]{0,3}", key in "\\PC{0,5}", under: bool) {
            let key = if under { format!("{prefix}{key}") } else { key };
            let inside = key.as_str() >= prefix.as_str() && prefix_end(&prefix).is_none_or(|end| key < end);
            prop_assert_eq!(inside, key.starts_with(&prefix));
        }
    }
}
