//! An interruptible matcher for Lua's patterns. Pure.
//!
//! Lua's own matcher counts as one instruction towards a script's limit (`meter.rs`), yet may run for years or overflow the stack. This one
//! follows the same algorithm (`match` in `lstrlib.c` of Lua 5.1), but charges for each step and limits its recursion depth.
//!
//! The *subject* is the text that is searched. Throughout, `s` is an index into the subject, and `p` an index into the pattern. A *class*
//! is a part of the pattern that matches one byte: a literal, `.`, `%a` or `[set]`.

/// The maximum recursion depth of backtracking within a pattern.
const DEPTH_MAX: usize = 200;
/// The most captures. Lua's own bound.
const CAPTURES_MAX: usize = 32;

/// Why matching has failed to produce a result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    /// With Lua's error message.
    #[error("{0}")]
    Malformed(&'static str),
    /// Lua 5.1 has no such limit.
    #[error("pattern too complex")]
    TooComplex,
    #[error("the script was stopped")]
    Stopped,
}

/// A part of the subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Capture {
    /// A capture whose `)` has not been reached.
    Open {
        start: usize,
    },
    Text {
        start: usize,
        end: usize,
    },
    /// `()`: captures a position, not text.
    Position(usize),
}

/// Where a pattern was found.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) captures: Vec<Capture>,
}

/// Charges for some steps. Returns false if the budget is used up.
pub(super) type Pay<'a> = dyn FnMut(usize) -> bool + 'a;

struct Matcher<'a, 'b> {
    subject: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    pay: &'a mut Pay<'b>,
}

type Matched<T> = Result<T, Fault>;

/// The first match at or after `from`. A `^` at the start is an anchor if `is_anchored`.
pub(super) fn find(
    subject: &[u8],
    pattern: &[u8],
    from: usize,
    is_anchored: bool,
    pay: &mut Pay<'_>,
) -> Matched<Option<Found>> {
    let (pattern, is_anchored) = match pattern {
        [b'^', rest @ ..] if is_anchored => (rest, true),
        _ => (pattern, false),
    };
    let mut matcher = Matcher { subject, pattern, captures: Vec::new(), pay };
    for start in from..=subject.len() {
        matcher.captures.clear();
        if let Some(end) = matcher.match_at(start, 0, DEPTH_MAX)? {
            return Ok(Some(Found { start, end, captures: matcher.captures }));
        }
        if is_anchored {
            break;
        }
    }
    Ok(None)
}

/// The first occurrence of `text` at or after `from`.
pub(super) fn find_plain(subject: &[u8], text: &[u8], from: usize, pay: &mut Pay<'_>) -> Matched<Option<Found>> {
    for start in from..=subject.len() {
        let rest = subject.get(start..).unwrap_or_default();
        let same = rest.iter().zip(text).take_while(|(one, other)| one == other).count();
        if !pay(same + 1) {
            return Err(Fault::Stopped);
        }
        if same == text.len() {
            return Ok(Some(Found { start, end: start + same, captures: Vec::new() }));
        }
    }
    Ok(None)
}

impl Matcher<'_, '_> {
    fn pay(&mut self, steps: usize) -> Matched<()> {
        if (self.pay)(steps) { Ok(()) } else { Err(Fault::Stopped) }
    }

    fn byte(&self, position: usize) -> Option<u8> {
        self.pattern.get(position).copied()
    }

    /// Matches the pattern from position `p` against the subject from position `s`, and returns the end of the match.
    fn match_at(&mut self, mut s: usize, mut p: usize, depth: usize) -> Matched<Option<usize>> {
        let Some(deeper) = depth.checked_sub(1) else { return Err(Fault::TooComplex) };
        loop {
            self.pay(1)?;
            match (self.byte(p), self.byte(p + 1)) {
                (None, _) => return Ok(Some(s)),
                (Some(b'('), Some(b')')) => return self.open(Capture::Position(s), s, p + 2, deeper),
                (Some(b'('), _) => return self.open(Capture::Open { start: s }, s, p + 1, deeper),
                (Some(b')'), _) => return self.close(s, p + 1, deeper),
                (Some(b'$'), None) => return Ok((s == self.subject.len()).then_some(s)),
                (Some(b'%'), Some(b'b')) => match self.balanced(s, p + 2)? {
                    Some(end) => (s, p) = (end, p + 4),
                    None => return Ok(None),
                },
                (Some(b'%'), Some(b'f')) => match self.frontier(s, p + 2)? {
                    Some(end) => p = end,
                    None => return Ok(None),
                },
                (Some(b'%'), Some(digit @ b'0'..=b'9')) => match self.back_reference(s, digit)? {
                    Some(end) => (s, p) = (end, p + 2),
                    None => return Ok(None),
                },
                _ => {
                    let end = self.class_end(p)?;
                    let matches_once = self.single(s, p, end)?;
                    match self.byte(end) {
                        Some(b'?') => {
                            if matches_once && let Some(found) = self.match_at(s + 1, end + 1, deeper)? {
                                return Ok(Some(found));
                            }
                            p = end + 1;
                        }
                        Some(b'*') => return self.max_expand(s, p, end, deeper),
                        Some(b'+') if matches_once => return self.max_expand(s + 1, p, end, deeper),
                        Some(b'-') => return self.min_expand(s, p, end, deeper),
                        Some(b'+') => return Ok(None),
                        _ if matches_once => (s, p) = (s + 1, end),
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    /// `*` and `+`: repeats the class from `p` to `end` as often as possible, and backtracks until the rest of the pattern matches.
    fn max_expand(&mut self, s: usize, p: usize, end: usize, depth: usize) -> Matched<Option<usize>> {
        let mut last = s;
        while self.single(last, p, end)? {
            last += 1;
        }
        for s in (s..=last).rev() {
            if let Some(found) = self.match_at(s, end + 1, depth)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// `-`: repeats the class from `p` to `end` as seldom as the rest of the pattern allows.
    fn min_expand(&mut self, mut s: usize, p: usize, end: usize, depth: usize) -> Matched<Option<usize>> {
        loop {
            if let Some(found) = self.match_at(s, end + 1, depth)? {
                return Ok(Some(found));
            }
            if !self.single(s, p, end)? {
                return Ok(None);
            }
            s += 1;
        }
    }

    /// `(`: begins a capture, and matches the rest of the pattern.
    fn open(&mut self, capture: Capture, s: usize, p: usize, depth: usize) -> Matched<Option<usize>> {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(Fault::Malformed("too many captures"));
        }
        let level = self.captures.len();
        self.captures.push(capture);
        let found = self.match_at(s, p, depth)?;
        if found.is_none() {
            self.captures.truncate(level);
        }
        Ok(found)
    }

    /// `)`: ends the innermost open capture, and matches the rest of the pattern.
    fn close(&mut self, s: usize, p: usize, depth: usize) -> Matched<Option<usize>> {
        let is_open = |capture: &Capture| matches!(capture, Capture::Open { .. });
        let level = self.captures.iter().rposition(is_open);
        let capture = level.and_then(|level| self.captures.get_mut(level));
        let Some(capture) = capture else { return Err(Fault::Malformed("invalid pattern capture")) };
        let before = *capture;
        if let Capture::Open { start } = before {
            *capture = Capture::Text { start, end: s };
        }
        let found = self.match_at(s, p, depth)?;
        if found.is_none()
            && let Some(capture) = level.and_then(|level| self.captures.get_mut(level))
        {
            *capture = before;
        }
        Ok(found)
    }

    /// `%bxy`: matches from an `x` at `s` to the `y` that balances it, and returns the position after that. `p` points at the `x`.
    fn balanced(&mut self, s: usize, p: usize) -> Matched<Option<usize>> {
        let (Some(opens), Some(closes)) = (self.byte(p), self.byte(p + 1)) else {
            return Err(Fault::Malformed("unbalanced pattern"));
        };
        if self.subject.get(s) != Some(&opens) {
            return Ok(None);
        }
        let mut open = 1;
        for position in s + 1..self.subject.len() {
            self.pay(1)?;
            match self.subject.get(position) {
                Some(byte) if *byte == closes => open -= 1,
                Some(byte) if *byte == opens => open += 1,
                _ => {}
            }
            if open == 0 {
                return Ok(Some(position + 1));
            }
        }
        Ok(None)
    }

    /// `%f[set]`: matches if the byte at `s` is in the set and the byte before it is not. Returns the position at which the pattern
    /// continues.
    fn frontier(&mut self, s: usize, p: usize) -> Matched<Option<usize>> {
        if self.byte(p) != Some(b'[') {
            return Err(Fault::Malformed("missing '[' after '%f' in pattern"));
        }
        let end = self.class_end(p)?;
        let before = s.checked_sub(1).and_then(|before| self.subject.get(before)).copied().unwrap_or_default();
        let here = self.subject.get(s).copied().unwrap_or_default();
        let is_edge = !self.is_in_set(before, p, end) && self.is_in_set(here, p, end);
        Ok(is_edge.then_some(end))
    }

    /// `%1` to `%9`: matches the text of that capture again, and returns the position after it.
    fn back_reference(&mut self, s: usize, digit: u8) -> Matched<Option<usize>> {
        let capture =
            usize::from(digit).checked_sub(usize::from(b'1')).and_then(|position| self.captures.get(position));
        if let Some(Capture::Position(_)) = capture {
            return Ok(None);
        }
        let Some(&Capture::Text { start, end }) = capture else {
            return Err(Fault::Malformed("invalid capture index"));
        };
        self.pay(end - start)?;
        let text = self.subject.get(start..end);
        Ok((self.subject.get(s..s + end - start) == text).then_some(s + end - start))
    }

    /// Where the class that begins at `p` ends.
    fn class_end(&mut self, p: usize) -> Matched<usize> {
        match self.byte(p) {
            Some(b'%') if self.byte(p + 1).is_none() => Err(Fault::Malformed("malformed pattern (ends with '%')")),
            Some(b'%') => Ok(p + 2),
            Some(b'[') => {
                let mut position = if self.byte(p + 1) == Some(b'^') { p + 2 } else { p + 1 };
                // The first character is part of the set, even if it is a bracket.
                loop {
                    position += match self.byte(position) {
                        None => return Err(Fault::Malformed("malformed pattern (missing ']')")),
                        Some(b'%') => 2,
                        Some(_) => 1,
                    };
                    if self.byte(position) == Some(b']') {
                        self.pay(position - p)?;
                        return Ok(position + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    /// Whether the subject's byte at `s` belongs to the class from `p` to `end`.
    fn single(&mut self, s: usize, p: usize, end: usize) -> Matched<bool> {
        self.pay(end - p)?;
        let Some(&byte) = self.subject.get(s) else { return Ok(false) };
        Ok(match self.byte(p) {
            Some(b'.') => true,
            Some(b'%') => self.byte(p + 1).is_some_and(|class| is_of_class(byte, class)),
            Some(b'[') => self.is_in_set(byte, p, end),
            literal => literal == Some(byte),
        })
    }

    /// Whether the set between `p` and `end`, brackets included, has `byte`.
    fn is_in_set(&self, byte: u8, p: usize, end: usize) -> bool {
        let is_inverted = self.byte(p + 1) == Some(b'^');
        let mut rest = self.pattern.get(p + 1 + usize::from(is_inverted)..end - 1).unwrap_or_default();
        loop {
            let (has, after_item) = match rest {
                [] => return is_inverted,
                [b'%', class, after_item @ ..] => (is_of_class(byte, *class), after_item),
                [first, b'-', last, after_item @ ..] => ((*first..=*last).contains(&byte), after_item),
                [one, after_item @ ..] => (*one == byte, after_item),
            };
            if has {
                return !is_inverted;
            }
            rest = after_item;
        }
    }
}

/// Whether `%` followed by `class` matches the byte. An upper-case letter stands for the complement.
fn is_of_class(byte: u8, class: u8) -> bool {
    let is_of = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | 9..=13),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_of != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The match followed by its captures, `nil` without a match, or the error.
    fn match_to_string(subject: &str, pattern: &str) -> String {
        match find(subject.as_bytes(), pattern.as_bytes(), 0, true, &mut |_| true) {
            Err(fault) => fault.to_string(),
            Ok(None) => "nil".to_owned(),
            Ok(Some(found)) => {
                let capture = |capture: &Capture| match capture {
                    Capture::Text { start, end } => format!(" {}", &subject[*start..*end]),
                    Capture::Position(position) => format!(" @{position}"),
                    Capture::Open { .. } => " open".to_owned(),
                };
                let captures: String = found.captures.iter().map(capture).collect();
                format!("{}{captures}", &subject[found.start..found.end])
            }
        }
    }

    /// The expected results are those of `string.match` in Lua 5.1.
    #[test]
    fn patterns_match_as_in_lua() {
        for (subject, pattern, expected) in [
            ("hello world", "o w", "o w"),
            ("hello", "l+", "ll"),
            ("hello", "l-o", "llo"),
            ("hello", "^ello", "nil"),
            ("key = value", "^(%w+)%s*=%s*(%w+)$", "key = value key value"),
            ("  trim  ", "^%s*(.-)%s*$", "  trim   trim"),
            ("f(a(b)c)d", "%b()", "(a(b)c)"),
            ("THE (quick) fox", "%f[%a]%a+%f[%A]", "THE"),
            ("say \"hi\" now", "([\"'])(.-)%1", "\"hi\" \" hi"),
            ("abc", "()b()", "b @1 @2"),
            ("a-b]c", "[%]-]", "-"),
            ("a]b", "[]]", "]"),
            ("a^b", "[b^]", "^"),
            ("x9", "[^%a]", "9"),
            ("colour", "colou?r", "colour"),
            ("color", "colou?r", "color"),
            ("", ".*", ""),
            ("a$", "$$", "$"),
            ("a", "[a", "malformed pattern (missing ']')"),
            ("a", "a%", "malformed pattern (ends with '%')"),
            ("a", "a)", "invalid pattern capture"),
            ("a", "%1", "invalid capture index"),
            ("a", "%f", "missing '[' after '%f' in pattern"),
            ("a", "(a", "a open"),
        ] {
            assert_eq!(match_to_string(subject, pattern), expected, "{pattern:?} in {subject:?}");
        }
        assert_eq!(match_to_string("a", &"a*".repeat(10_000)), "pattern too complex");
    }

    #[test]
    fn matching_stops_when_the_budget_is_used_up() {
        let (subject, mut left) = ("a".repeat(1_000), 100_000_usize);
        let mut pay = |steps| {
            left = left.saturating_sub(steps);
            left > 0
        };
        // The subject has no `b`, so this pattern would try every way to split it in four.
        assert_eq!(find(subject.as_bytes(), b".-.-.-.-b", 0, true, &mut pay), Err(Fault::Stopped));
        assert_eq!(find_plain(subject.as_bytes(), subject.as_bytes(), 1, &mut |_| false), Err(Fault::Stopped));
        let found = find_plain(b"a.b.c", b".b", 0, &mut |_| true).unwrap().unwrap();
        assert_eq!((found.start, found.end), (1, 3));
    }
}
