//! Parses the HTTP headers `traceparent` and `tracestate`, by which a caller makes a request part of its own trace
//! (<https://www.w3.org/TR/trace-context/>). Pure.

/// The most of `tracestate` that is kept: the minimum that the standard requires to be propagated.
const STATE_BYTES_MAX: usize = 512;
const STATE_ENTRIES_MAX: usize = 32;

/// The caller's span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TraceParent {
    pub(super) trace: u128,
    pub(super) span: u64,
    pub(super) is_sampled: bool,
}

impl TraceParent {
    /// Parses `version-trace-span-flags`, all in lower-case hexadecimal. `None` if the header is malformed.
    /// The request is then treated as if it had none.
    pub(super) fn parse(header: &[u8]) -> Option<Self> {
        let mut fields = std::str::from_utf8(header).ok()?.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(fields.next().filter(|field| field.len() == digits).filter(is_hex)?, 16).ok()
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, u64::try_from(hex(16)?).ok()?, hex(2)?);
        // Version 0xff is invalid. Version 0 has exactly four fields, and later versions may have more.
        let is_known = version != 0xff && (version > 0 || fields.next().is_none());
        (is_known && trace != 0 && span != 0).then_some(Self { trace, span, is_sampled: flags & 1 == 1 })
    }
}

/// The entries of all `tracestate` headers as one list, without those that are malformed or do not fit. `None` if none is left.
pub(super) fn trace_state<'a>(headers: impl Iterator<Item = &'a [u8]>) -> Option<String> {
    let entries = headers.filter_map(|header| std::str::from_utf8(header).ok()).flat_map(|header| header.split(','));
    let is_entry = |entry: &&str| {
        entry.bytes().all(|byte| matches!(byte, b' '..=b'~'))
            && entry
                .split_once('=')
                .is_some_and(|(key, value)| !key.is_empty() && !value.is_empty() && !value.contains('='))
    };
    let mut state = String::new();
    for entry in entries.map(str::trim_ascii).filter(is_entry).take(STATE_ENTRIES_MAX) {
        let comma = if state.is_empty() { "" } else { "," };
        if state.len() + comma.len() + entry.len() <= STATE_BYTES_MAX {
            state.extend([comma, entry]);
        }
    }
    (!state.is_empty()).then_some(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_keeps_the_whole_entries_that_fit() {
        let state = |headers: &[&str]| trace_state(headers.iter().map(|header| header.as_bytes()));
        let long = format!("long={}", "x".repeat(STATE_BYTES_MAX));
        // Left out are an empty entry, one without `=`, one that is too long, one that is not ASCII, and one with a second `=`.
        assert_eq!(state(&["ot=th:8 , ,bare", &long, "a=é,b=1=2,c=3"]).unwrap(), "ot=th:8,c=3");
        assert_eq!(state(&["", "=1"]), None);
    }

    #[test]
    fn only_what_the_standard_allows_is_a_parent() {
        const GOOD: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let parse = |text: &str| TraceParent::parse(text.as_bytes());
        let (trace, span) = (0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736, 0x00f0_67aa_0ba9_02b7);
        assert_eq!(parse(GOOD), Some(TraceParent { trace, span, is_sampled: true }));
        // Only the lowest bit of the flags means sampled.
        assert_eq!(parse(&GOOD.replace("-01", "-02")), Some(TraceParent { trace, span, is_sampled: false }));
        // A further field is allowed in version 01, but not in version 00 (below).
        assert_eq!(parse(&format!("{}-more", GOOD.replace("00-", "01-"))), parse(GOOD));
        for bad in [
            String::new(),
            GOOD.to_uppercase(),
            format!("{GOOD}-more"),
            GOOD.replace("00-", "ff-"),
            GOOD.replace("-01", "-+1"),
            GOOD.replace("-01", ""),
            GOOD.replace("00f067aa0ba902b7", &"0".repeat(16)),
            GOOD.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
        ] {
            assert_eq!(parse(&bad), None, "{bad}");
        }
    }
}
