//! Random texts from a file of rules.
//!
//! A rule is a line `[name]` and its choices below, on lines of their own or parted by ` | `. In a choice `<name>` stands for a
//! choice of that rule, `<1..9>` for a number, `<ab*9>` for a repetition and `<>` for nothing. Lines that begin with `# ` are comments.

use std::collections::HashMap;
use std::path::Path;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

pub(super) struct Grammar(HashMap<String, Vec<String>>);

impl Grammar {
    pub(super) fn read(file: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/socket/redis").join(file);
        let text = std::fs::read_to_string(path).unwrap();
        let (mut rules, mut rule) = (HashMap::<String, Vec<String>>::new(), "");
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with("# ")) {
            match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')).filter(|name| is_name(name)) {
                Some(name) => rule = name,
                None => rules.entry(rule.to_owned()).or_default().extend(line.split(" | ").map(str::to_owned)),
            }
        }
        Self(rules)
    }

    /// Takes the rules of another file, in the place of those of the same names.
    pub(super) fn overrule(&mut self, file: &str) {
        self.0.extend(Self::read(file).0);
    }

    pub(super) fn draw(&self, rule: &str, random: &mut StdRng) -> String {
        let choices = self.0.get(rule).unwrap_or_else(|| panic!("there is no rule {rule}"));
        let mut pieces = choices.choose(random).unwrap().split('<');
        let mut text = pieces.next().unwrap().to_owned();
        for piece in pieces {
            let filled = piece.split_once('>').and_then(|(gap, rest)| Some(self.fill(gap, random)? + rest));
            text += &filled.unwrap_or_else(|| format!("<{piece}"));
        }
        text
    }

    fn fill(&self, gap: &str, random: &mut StdRng) -> Option<String> {
        if let Some((first, last)) = gap.split_once("..") {
            Some(random.random_range(first.parse::<i64>().ok()?..=last.parse().ok()?).to_string())
        } else if let Some((text, times)) = gap.split_once('*') {
            Some(text.repeat(times.parse().ok()?))
        } else if is_name(gap) {
            Some(self.draw(gap, random))
        } else {
            gap.is_empty().then(String::new)
        }
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
}

/// The bytes of a word in which `%ff` stands for one.
pub(super) fn bytes(word: &str) -> Vec<u8> {
    let mut pieces = word.split('%');
    let mut bytes = pieces.next().unwrap().as_bytes().to_vec();
    for piece in pieces {
        bytes.push(u8::from_str_radix(&piece[..2], 16).unwrap());
        bytes.extend(&piece.as_bytes()[2..]);
    }
    bytes
}
