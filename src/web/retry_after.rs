//! The header `Retry-After` (RFC 9110). Pure.

use std::time::{Duration, UNIX_EPOCH};

const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// How long the header asks to wait. `now` is in Unix nanoseconds. `None` if the header is malformed.
pub(crate) fn parse(header: &str, now: i64) -> Option<Duration> {
    if let Ok(seconds) = header.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let [_, day, month, year, time, "GMT"] = *header.split(' ').collect::<Vec<_>>() else { return None };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    let date = humantime::parse_rfc3339(&format!("{year}-{month:02}-{day}T{time}Z")).ok()?;
    Some(date.duration_since(UNIX_EPOCH).ok()?.saturating_sub(Duration::from_nanos(u64::try_from(now).ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_and_dates_are_read() {
        let seconds = |header| parse(header, 784_111_770_000_000_000).map(|pause| pause.as_secs());
        assert_eq!(seconds("30"), Some(30));
        assert_eq!(seconds("Sun, 06 Nov 1994 08:49:37 GMT"), Some(7));
        assert_eq!(seconds("Sat, 05 Nov 1994 08:49:37 GMT"), Some(0));
        assert_eq!(["", "-1", "soon", "Sun, 06 Nov 1994 08:49:37 CET"].map(seconds), [None; 4]);
    }
}
