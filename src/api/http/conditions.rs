//! Conditional requests (RFC 9110, section 13): what `If-Match` and `If-None-Match` ask of a key's version.
//!
//! Conditions on dates are ignored, as section 13.2.2 specifies for resources without a modification date.

use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName};

use crate::api::error::ApiError;
use crate::store::update::{Condition, VERSIONS_MAX};
use crate::types::Ballot;

/// The conditions of one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Conditions {
    if_match: Option<TaggedVersions>,
    if_none_match: Option<TaggedVersions>,
}

/// The versions that a header names. Tags that are not valid versions match nothing, so they are left out.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TaggedVersions {
    /// `*`
    Any,
    Listed(Vec<Ballot>),
}

/// What becomes of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadVerdict {
    /// The value is returned.
    SendValue,
    /// The client has this version.
    NotModified,
    /// A condition does not hold.
    Failed,
}

impl Conditions {
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        // Weak tags never match in If-Match, and match like strong tags in If-None-Match (section 8.8.3.2).
        Ok(Self {
            if_match: versions(headers, &IF_MATCH, false)?,
            if_none_match: versions(headers, &IF_NONE_MATCH, true)?,
        })
    }

    /// Evaluates the conditions for a read that found version `upd`. They do not apply to a read that finds nothing (section 13.2.1).
    pub(super) fn evaluate_read(&self, upd: Ballot) -> ReadVerdict {
        if self.if_match.as_ref().is_some_and(|wanted| !wanted.contains(upd)) {
            ReadVerdict::Failed
        } else if self.if_none_match.as_ref().is_some_and(|known| known.contains(upd)) {
            ReadVerdict::NotModified
        } else {
            ReadVerdict::SendValue
        }
    }

    /// Combines the conditions of a write into the single condition that its round evaluates.
    pub(super) fn write_condition(self) -> Condition {
        use TaggedVersions::{Any, Listed};
        // Holds if the key's version is in `upds`, or with `except` if it is not. `or_absent` says whether it holds for a key without a
        // value.
        let among = |upds, except, or_absent| Condition::UpdAmong { upds, except, or_absent };
        match (self.if_match, self.if_none_match) {
            (None, None) => Condition::Always,
            (Some(Any), None) => Condition::Present,
            (None, Some(Any)) => Condition::Absent,
            (Some(Listed(upds)), None) => match *upds {
                [upd] => Condition::UpdIs(upd),
                _ => among(upds, false, false),
            },
            (None, Some(Listed(upds))) => among(upds, true, true),
            (Some(Any), Some(Listed(upds))) => among(upds, true, false),
            (Some(Listed(mut upds)), Some(Listed(others))) => {
                upds.retain(|upd| !others.contains(upd));
                among(upds, false, false)
            }
            // The key would have to be both present and absent, which never holds.
            (Some(_), Some(Any)) => among(Vec::new(), false, false),
        }
    }
}

impl TaggedVersions {
    fn contains(&self, upd: Ballot) -> bool {
        match self {
            Self::Any => true,
            Self::Listed(upds) => upds.contains(&upd),
        }
    }
}

/// Parses the versions in all lines of a header. `weak` says whether weak tags count.
fn versions(headers: &HeaderMap, name: &HeaderName, weak: bool) -> Result<Option<TaggedVersions>, ApiError> {
    let bad =
        || ApiError::Invalid(format!("{name}: want * or versions in quotes, as ETag gives them, with commas between"));
    let (mut tags, mut is_any, mut upds) = (0, false, Vec::new());
    for value in headers.get_all(name) {
        let mut rest = value.as_bytes();
        while let Some(element) = next_element(&mut rest) {
            tags += 1;
            match element.ok_or_else(bad)? {
                TagElement::Any => is_any = true,
                TagElement::Tag { is_weak, text } => upds.extend(version(text).filter(|_| weak || !is_weak)),
            }
        }
    }
    if tags > VERSIONS_MAX {
        return Err(ApiError::Invalid(format!("{name}: {tags} entity tags are more than the {VERSIONS_MAX} allowed")));
    }
    match (is_any, tags) {
        (false, 0) if headers.contains_key(name) => Err(bad()),
        (false, 0) => Ok(None),
        (false, _) => Ok(Some(TaggedVersions::Listed(upds))),
        (true, 1) => Ok(Some(TaggedVersions::Any)),
        (true, _) => Err(bad()),
    }
}

/// Parses an entity tag as a version, if it is one.
fn version(tag: &[u8]) -> Option<Ballot> {
    let tag = std::str::from_utf8(tag).ok()?;
    tag.parse().ok().filter(|upd: &i64| upd.to_string() == tag).map(Ballot)
}

enum TagElement<'a> {
    Any,
    Tag { is_weak: bool, text: &'a [u8] },
}

/// Takes the next element off a list, skipping empty ones. Returns `None` at the end, and `Some(None)` for a malformed element.
fn next_element<'a>(rest: &mut &'a [u8]) -> Option<Option<TagElement<'a>>> {
    let is_between = |byte: &u8| matches!(byte, b' ' | b'\t' | b',');
    let start = rest.iter().position(|byte| !is_between(byte))?;
    let Some((element, after)) = element(rest.get(start..)?) else { return Some(None) };
    *rest = after;
    // An element must be followed by a comma or the end of the line.
    let is_ended = after.trim_ascii_start().first().is_none_or(|byte| *byte == b',');
    Some(is_ended.then_some(element))
}

fn element(text: &[u8]) -> Option<(TagElement<'_>, &[u8])> {
    if let Some(after) = text.strip_prefix(b"*") {
        return Some((TagElement::Any, after));
    }
    let (is_weak, text) = text.strip_prefix(b"W/").map_or((false, text), |text| (true, text));
    let text = text.strip_prefix(b"\"")?;
    let (tag, after) = text.split_at_checked(text.iter().position(|byte| *byte == b'"')?)?;
    let is_tag = tag.iter().all(|byte| *byte > b' ' && *byte != 0x7f);
    is_tag.then_some((TagElement::Tag { is_weak, text: tag }, after.get(1..)?))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;
    use crate::store::update::{Change, Row, Update, Verdict};
    use crate::types::Value;

    type Lines<'a> = &'a [(&'a HeaderName, &'a str)];

    fn conditions(lines: Lines<'_>) -> Result<Conditions, ApiError> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, HeaderValue::from_str(value).unwrap());
        }
        Conditions::of(&headers)
    }

    fn is_written(condition: Condition, upd: Option<i64>) -> bool {
        let before = upd.map(|upd| Row { value: Value::from("old"), upd: Ballot(upd) });
        let update = Update { condition, change: Change::Put(Value::from("new")) };
        update.evaluate(before, Ballot::ZERO, Ballot(9), 8).verdict == Verdict::Written
    }

    /// RFC 9110, section 13: each row is the lines, whether a write goes through on version 1, on 2 and on no value, and what a
    /// read of version 1 comes to.
    #[test]
    fn conditions_are_evaluated_as_the_standard_says() {
        use ReadVerdict::{Failed, NotModified, SendValue};
        let (m, n) = (&IF_MATCH, &IF_NONE_MATCH);
        let rows: &[(Lines<'_>, [bool; 3], ReadVerdict)] = &[
            (&[], [true, true, true], SendValue),
            (&[(m, "*")], [true, true, false], SendValue),
            (&[(m, "\"1\"")], [true, false, false], SendValue),
            (&[(m, "\"2\"")], [false, true, false], Failed),
            (&[(m, "\"7\", \"1\"")], [true, false, false], SendValue),
            (&[(m, " ,\"7\",, \"1\" ,")], [true, false, false], SendValue),
            (&[(m, "\"7\""), (m, "\"1\"")], [true, false, false], SendValue),
            (&[(m, "W/\"1\"")], [false, false, false], Failed),
            (&[(m, "\"a,1\", \"01\", \"\", \"+1\"")], [false, false, false], Failed),
            (&[(n, "*")], [false, false, true], NotModified),
            (&[(n, "\"1\"")], [false, true, true], NotModified),
            (&[(n, "W/\"1\"")], [false, true, true], NotModified),
            (&[(n, "\"x\", W/\"1\""), (n, "\"3\"")], [false, true, true], NotModified),
            (&[(n, "\"x\"")], [true, true, true], SendValue),
            (&[(m, "*"), (n, "\"1\"")], [false, true, false], NotModified),
            (&[(m, "\"1\", \"2\""), (n, "\"1\"")], [false, true, false], NotModified),
            (&[(m, "\"2\""), (n, "\"1\"")], [false, true, false], Failed),
            (&[(m, "\"1\""), (n, "\"2\"")], [true, false, false], SendValue),
            (&[(m, "\"1\""), (n, "*")], [false, false, false], NotModified),
            (&[(m, "*"), (n, "*")], [false, false, false], NotModified),
        ];
        for (lines, written, read) in rows {
            let conditions = conditions(lines).unwrap();
            assert_eq!(conditions.evaluate_read(Ballot(1)), *read, "{lines:?}");
            let condition = conditions.write_condition();
            let found = [Some(1), Some(2), None].map(|upd| is_written(condition.clone(), upd));
            assert_eq!(found, *written, "{lines:?}: {condition:?}");
        }
    }

    #[test]
    fn malformed_lists_of_entity_tags_are_refused() {
        let many = vec!["\"1\""; VERSIONS_MAX + 1].join(",");
        for bad in [
            "1",
            "\"1",
            "1\"",
            "w/\"1\"",
            "W/1",
            "\"1\" \"2\"",
            "\"1\"x",
            "*, \"1\"",
            "**",
            "",
            " , ",
            "\"a b\"",
            &many,
        ] {
            assert!(conditions(&[(&IF_MATCH, bad)]).is_err(), "{bad}");
        }
        assert!(conditions(&[(&IF_MATCH, "*"), (&IF_MATCH, "\"1\"")]).is_err());
    }
}
