//! Content negotiation by `Accept` (RFC 9110, section 12.5.1): which of the available media types the client prefers.

use std::cmp::Reverse;

use axum::http::header::{ACCEPT, VARY};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;

/// One range of an `Accept`, as `text/*;q=0.5`.
struct Range {
    kind: String,
    weight: f32,
}

impl Range {
    fn parse(text: &str) -> Self {
        let mut parts = text.split(';').map(|part| part.trim().to_ascii_lowercase());
        let kind = parts.next().unwrap_or_default();
        let weight = parts.find_map(|part| part.strip_prefix("q=").map(|weight| weight.parse().ok()));
        // An invalid weight is treated as absent.
        let weight = weight.flatten().filter(|weight| (0.0..=1.0).contains(weight)).unwrap_or(1.0);
        Self { kind, weight }
    }

    /// How specifically the range matches `kind`, or `None` if it does not match.
    fn specificity(&self, kind: &str) -> Option<u8> {
        match self.kind.strip_suffix('*') {
            None => (self.kind == kind).then_some(2),
            Some("*/") => Some(0),
            Some(start) => (start.ends_with('/') && kind.starts_with(start)).then_some(1),
        }
    }
}

/// The offer to which the client gives the highest weight. Each of `offers` has its media type in lower case. Ties go to the most specific
/// match, then to the range listed first, then to the first offer. `None` if the client accepts none of them, or sent no `Accept`.
pub(super) fn preferred<T: Copy>(headers: &HeaderMap, offers: &[(&str, T)]) -> Option<T> {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let ranges: Vec<_> = accepted.flat_map(|value| value.split(',')).map(Range::parse).collect();
    let rated = offers.iter().filter_map(|(kind, offer)| {
        let found =
            ranges.iter().zip(0..).filter_map(|(range, at)| Some((range.specificity(kind)?, Reverse(at), range)));
        // Only the most specific range determines a type's weight.
        let (specificity, at, range) = found.max_by_key(|(specificity, at, _)| (*specificity, *at))?;
        (range.weight > 0.0).then_some(((range.weight, specificity, at), *offer))
    });
    rated.reduce(|best, next| if next.0 > best.0 { next } else { best }).map(|(_, offer)| offer)
}

/// Marks a response as depending on `Accept`.
pub(super) fn with_vary_accept(mut response: Response) -> Response {
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_are_ranked_by_weight_then_specificity_then_order() {
        let offers = [("application/json", "json"), ("application/x-ndjson", "lines")];
        for (accept, expected) in [
            ("*/*", Some("json")),
            ("application/*", Some("json")),
            ("application/x-ndjson", Some("lines")),
            ("Application/X-NDJSON", Some("lines")),
            ("application/x-ndjson, */*", Some("lines")),
            ("application/x-ndjson, application/json", Some("lines")),
            ("application/json, application/x-ndjson", Some("json")),
            ("application/x-ndjson;q=0.5, application/json;q=0.9", Some("json")),
            ("application/x-ndjson ; charset=utf-8 ; Q=0.9, application/json;q=0.5", Some("lines")),
            ("application/x-ndjson;q=0", None),
            ("application/x-ndjson;q=0.000, */*", Some("json")),
            ("application/json;q=0, */*;q=0.1", Some("lines")),
            ("*/*;q=0", None),
            ("text/html", None),
            ("application/x-ndjsonx, app*", None),
            ("application/x-ndjson;q=much", Some("lines")),
        ] {
            let mut headers = HeaderMap::new();
            for line in accept.split(", ") {
                headers.append(ACCEPT, HeaderValue::from_str(line).unwrap());
            }
            assert_eq!(preferred(&headers, &offers), expected, "{accept}");
        }
        assert_eq!(preferred(&HeaderMap::new(), &offers), None);
    }
}
