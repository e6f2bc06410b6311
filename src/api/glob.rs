//! Redis' glob patterns: `*`, `?`, `[abc]`, `[^a-z]`, and `\` before a character that stands for itself.

use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};

/// A compiled pattern. Matching a character class costs the same however long its source text is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Glob {
    elements: Vec<GlobElement>,
    classes: Vec<ByteSet>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GlobElement {
    Star,
    Any,
    Byte(u8),
    /// An index into the pattern's character classes.
    Class(u32),
}

/// A bit for each byte: of those below 128, and of the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ByteSet(u128, u128);

impl Glob {
    pub(super) fn new(mut pattern: &[u8]) -> Self {
        let mut glob = Self::default();
        loop {
            let element;
            (element, pattern) = match pattern {
                [] => return glob,
                [b'*', rest @ ..] => (GlobElement::Star, rest),
                [b'?', rest @ ..] => (GlobElement::Any, rest),
                [b'[', rest @ ..] => {
                    let (class, rest) = ByteSet::read(rest);
                    let index = u32::try_from(glob.classes.len()).unwrap_or(u32::MAX);
                    glob.classes.push(class);
                    (GlobElement::Class(index), rest)
                }
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (GlobElement::Byte(*byte), rest),
            };
            // Consecutive stars count as one.
            if element != GlobElement::Star || glob.elements.last() != Some(&GlobElement::Star) {
                glob.elements.push(element);
            }
        }
    }

    /// Whether the pattern matches all of `text`. It backtracks only to the last `*`, so the worst case is quadratic in the text's length.
    /// The work is charged to `budget`, in units of processor time called steps. Fails once that is spent.
    pub(super) fn matches(&self, text: &[u8], budget: &Budget) -> Result<bool, Stop> {
        budget.charge(ITEM_STEPS + text.len())?;
        // The positions in the pattern and in the text.
        let (mut p, mut t) = (0, 0);
        // Where to resume after a mismatch: after the last star, one byte further in the text.
        let mut backtrack = None;
        loop {
            match (self.elements.get(p), text.get(t), backtrack) {
                (None, None, _) => return Ok(true),
                (Some(GlobElement::Star), ..) if p + 1 == self.elements.len() => return Ok(true),
                (Some(GlobElement::Star), ..) => (p, backtrack) = (p + 1, Some((p + 1, t + 1))),
                (Some(element), Some(byte), _) if self.element_matches(*element, *byte) => (p, t) = (p + 1, t + 1),
                // A mismatch after a star: let that star take one more byte, and pay for matching the rest again.
                (_, Some(_), Some((star, from))) => {
                    budget.charge(2 * (p - star))?;
                    (p, t, backtrack) = (star, from, Some((star, from + 1)));
                }
                _ => return Ok(false),
            }
        }
    }

    /// Whether one element of the pattern matches `byte`.
    fn element_matches(&self, element: GlobElement, byte: u8) -> bool {
        match element {
            GlobElement::Star | GlobElement::Any => true,
            GlobElement::Byte(literal) => literal == byte,
            GlobElement::Class(index) => self.classes.get(index as usize).is_some_and(|class| class.has(byte)),
        }
    }
}

impl ByteSet {
    /// Parses the class after a `[`, and returns it with the rest of the pattern. An unclosed class ends with the pattern, as in Redis.
    fn read(pattern: &[u8]) -> (Self, &[u8]) {
        let negated = pattern.strip_prefix(b"^");
        let (mut class, mut pattern) = (Self::default(), negated.unwrap_or(pattern));
        loop {
            let (low, high);
            (low, high, pattern) = match pattern {
                rest @ [] | [b']', rest @ ..] => {
                    return (if negated.is_some() { Self(!class.0, !class.1) } else { class }, rest);
                }
                [b'\\', byte, rest @ ..] => (byte, byte, rest),
                [one, b'-', other, rest @ ..] => (one.min(other), one.max(other), rest),
                [byte, rest @ ..] => (byte, byte, rest),
            };
            let (from, beyond) = (Self::upward(u32::from(*low)), Self::upward(u32::from(*high) + 1));
            // Add the range from `low` to `high`.
            class = Self(class.0 | from.0 & !beyond.0, class.1 | from.1 & !beyond.1);
        }
    }

    /// All bytes from `first` on.
    fn upward(first: u32) -> Self {
        let half = |first| u128::MAX.checked_shl(first).unwrap_or(0);
        Self(half(first), half(first.saturating_sub(128)))
    }

    fn has(self, byte: u8) -> bool {
        (if byte < 128 { self.0 } else { self.1 }) >> (byte % 128) & 1 == 1
    }
}

/// The bytes that every match begins with: the pattern up to its first wildcard, unescaped.
pub(super) fn literal_prefix(pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    let mut rest = pattern.iter();
    while let Some(&byte) = rest.next() {
        match byte {
            b'*' | b'?' | b'[' => break,
            b'\\' => prefix.push(*rest.next().unwrap_or(&b'\\')),
            literal => prefix.push(literal),
        }
    }
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &[u8], text: &[u8]) -> bool {
        Glob::new(pattern).matches(text, &Budget::of_steps(usize::MAX)).unwrap()
    }

    /// Guards against parsing a class again for each byte of each key.
    #[test]
    fn long_classes_cost_no_more_than_short_ones_and_backtracking_is_charged() {
        assert_eq!(Glob::new(format!("***[{}]", "z".repeat(4_000)).as_bytes()), Glob::new(b"*[z]"));
        let costly = Glob::new(format!("*{}b", "a".repeat(500)).as_bytes());
        assert_eq!(costly.matches(&[b'a'; 1_000], &Budget::of_steps(100_000)), Err(Stop::BudgetExhausted));
        for (low, high) in [(0, 255), (0, 127), (127, 128), (128, 200), (255, 255)] {
            let pattern = [b'[', low, b'-', high, b']'];
            assert!((0..=255).all(|byte| matches(&pattern, &[byte]) == (low..=high).contains(&byte)));
        }
    }

    #[test]
    fn patterns_mean_what_they_mean_in_redis() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("*", "anything", true),
            ("", "", true),
            ("", "a", false),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h*llo", "hllo!", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h[a-c]llo", "hdllo", false),
            ("a\\*c", "a*c", true),
            ("a\\*c", "abc", false),
            ("[\\]]", "]", true),
            ("[ab", "b", true),
            ("*a*b*", "xaxbx", true),
            ("*a*b", "ab_a", false),
            ("wf/*/1", "wf/a/b/1", true),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn many_stars_do_not_take_forever() {
        assert!(!matches(&b"*a".repeat(50).repeat(2), &b"a".repeat(50_000)[..99]));
        let pattern = [b"*a".repeat(100), b"b".to_vec()].concat();
        assert!(!matches(&pattern, &b"a".repeat(10_000)));
    }

    #[test]
    fn the_literal_prefix_ends_at_the_first_wildcard() {
        for (pattern, prefix) in [("wf/a*", "wf/a"), ("*", ""), ("a\\*b?", "a*b"), ("plain", "plain"), ("x[y]", "x")] {
            assert_eq!(literal_prefix(pattern.as_bytes()), prefix.as_bytes());
        }
    }
}
