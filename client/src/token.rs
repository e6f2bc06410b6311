//! Tokens, with which a client authenticates, and the files in which clients and nodes keep them.
//!
//! A file has one token per line. Blank lines and lines that begin with `#` are ignored. A node accepts every token of a
//! file, so that a token can be rotated without downtime. A client sends the first.
//!
//! Text that was copied along with a token is stripped: quotes, `Bearer` or `token=` before it, and a comment after it.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use subtle::{Choice, ConstantTimeEq as _};

use crate::text::{self, Stray};

/// The shortest token, in bytes: less could be guessed.
pub const TOKEN_BYTES_MIN: usize = 16;
/// The longest token, in bytes.
pub const TOKEN_BYTES_MAX: usize = 1024;
/// The most tokens of one file.
pub const FILE_TOKENS_MAX: usize = 64;
/// The largest file of tokens, in bytes.
pub const FILE_BYTES_MAX: u64 = 128 * 1024;
/// The permission bits that a file of tokens must not have: read and write for others than owner and group.
const OPEN_TO_OTHERS: u32 = 0o006;

/// A token, of which nothing is ever printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    /// Reads a token: [`TOKEN_BYTES_MIN`] to [`TOKEN_BYTES_MAX`] visible ASCII characters.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let fits = (TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&text.len());
        (fits && text.bytes().all(|byte| byte.is_ascii_graphic())).then(|| Self(text.to_owned()))
    }

    /// The text to send to a node.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(hidden)")
    }
}

/// The SHA-256 of a token, which is all that is kept to recognise it.
#[derive(Clone, Copy)]
pub struct TokenDigest([u8; SHA256_OUTPUT_LEN]);

impl TokenDigest {
    /// The digest of whatever a client sent as a token.
    #[must_use]
    pub fn of(presented: &[u8]) -> Self {
        let mut bytes = [0; SHA256_OUTPUT_LEN];
        bytes.copy_from_slice(digest(&SHA256, presented).as_ref());
        Self(bytes)
    }

    /// Whether it is one of `known`. Takes constant time, whichever digest matches and however nearly.
    #[must_use]
    pub fn is_among(&self, known: &[Self]) -> bool {
        known.iter().fold(Choice::from(0), |found, known| found | self.0.ct_eq(&known.0)).into()
    }
}

impl PartialEq for TokenDigest {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for TokenDigest {}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenDigest(hidden)")
    }
}

/// Why a file of tokens cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the tokens in {}: {source}", text::redacted(path))]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Other users of this machine could take its tokens, or put their own there.
    #[error(
        "{path}: mode {mode:04o} lets everybody on this machine read or write the tokens; chmod o-rw it, as in 0600 or 0640"
    )]
    OpenToOthers {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// The file holds something other than tokens. The message does not show its content.
    #[error(
        "{path}: {what}; want one token per line, of {TOKEN_BYTES_MIN} to {TOKEN_BYTES_MAX} visible ASCII characters, as from `openssl rand -hex 32`"
    )]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What is wrong, and in which line.
        what: String,
    },
}

/// Reads a file of tokens: at least one.
pub fn read_file(path: &Path) -> Result<Vec<Token>, Error> {
    Ok(read_lines(path, FILE_TOKENS_MAX)?.into_iter().map(|line| line.token).collect())
}

/// Reads a file of keys, with no limit on their number but the file's size: the keys of backups add up over the years.
#[doc(hidden)]
pub fn read_keys(path: &Path) -> Result<Vec<Token>, Error> {
    Ok(read_lines(path, usize::MAX)?.into_iter().map(|line| line.token).collect())
}

/// The digests of all tokens that a node accepts by this file: each line's token, and the unstripped line if that is a valid token too.
#[doc(hidden)]
pub fn read_digests(path: &Path) -> Result<Vec<TokenDigest>, Error> {
    let accepted_tokens =
        read_lines(path, FILE_TOKENS_MAX)?.into_iter().flat_map(|line| [Some(line.token), line.verbatim]).flatten();
    Ok(accepted_tokens.map(|token| TokenDigest::of(token.reveal().as_bytes())).collect())
}

/// A line with a token.
#[derive(Debug)]
struct TokenLine {
    token: Token,
    /// The whole line, if that could be a token too: a client that uses `$(cat FILE)` sends this.
    verbatim: Option<Token>,
}

fn read_lines(path: &Path, tokens_max: usize) -> Result<Vec<TokenLine>, Error> {
    let unreadable = |source| Error::Unreadable { path: path.to_owned(), source };
    let file = File::open(path).map_err(unreadable)?;
    // Check the file that was opened, not whatever the path leads to by now.
    let mode = file.metadata().map_err(unreadable)?.mode() & 0o777;
    if mode & OPEN_TO_OTHERS != 0 {
        return Err(Error::OpenToOthers { path: path.to_owned(), mode });
    }
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    parse_file(&bytes, tokens_max).map_err(|what| Error::Malformed { path: path.to_owned(), what })
}

fn parse_file(bytes: &[u8], tokens_max: usize) -> Result<Vec<TokenLine>, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("larger than {FILE_BYTES_MAX} bytes"));
    }
    let text = text::decode_lines(bytes).map_err(|why| why.to_string())?;
    let mut tokens = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        tokens.push(parse_line(line).map_err(|why| format!("line {} is no token, as it has {why}", index + 1))?);
    }
    match tokens.len() {
        0 => Err("there is no token in it".to_owned()),
        count if count <= tokens_max => Ok(tokens),
        count => Err(format!("{count} tokens, more than {tokens_max}")),
    }
}

/// Extracts the token from a line. An error describes what is wrong with the line, without revealing a secret.
fn parse_line(line: &str) -> Result<TokenLine, String> {
    let bare = strip_decoration(line);
    let mut parts = bare.split([',', ';', ' ', '\t']).filter(|part| !part.is_empty());
    if parts.clone().count() > 1 && parts.all(|part| as_base64_token(part).is_some()) {
        return Err("several tokens".to_owned());
    }
    // Prefer the stripped text, and fall back on the whole line. If neither is a token, say why. A `Stray` is a character or marker that
    // was pasted from a web page or a word processor.
    match (Token::parse(bare), Token::parse(line)) {
        (Some(token), verbatim) => Ok(TokenLine { token, verbatim: verbatim.filter(|_| bare != line) }),
        (None, Some(token)) => Ok(TokenLine { token, verbatim: None }),
        (None, None) => Err(match Stray::within(line) {
            Some(stray) => stray.to_string(),
            None if bare.contains(char::is_whitespace) => "a space in it".to_owned(),
            None if bare.contains(|c: char| !c.is_ascii_graphic()) => {
                "a character that is not visible ASCII".to_owned()
            }
            None => format!("{} characters", bare.len()),
        }),
    }
}

/// A line without what was copied along with its token.
fn strip_decoration(line: &str) -> &str {
    // Strips in turn a trailing comment, a label such as `token=`, quotes, the word `Bearer`, and list punctuation.
    let mut before_each_hash_sign = line.match_indices('#').map(|(at, _)| line.split_at(at).0);
    let line = before_each_hash_sign.find(|before| before.ends_with(char::is_whitespace)).unwrap_or(line).trim_end();
    let line = line.split_once(['=', ':']).filter(|(name, _)| is_label(name)).map_or(line, |(_, rest)| rest.trim());
    let line = text::unquoted(line).unwrap_or(line);
    let scheme = line.split_once(char::is_whitespace).filter(|(word, _)| word.eq_ignore_ascii_case("bearer"));
    let line = scheme.map_or(line, |(_, rest)| rest.trim());
    as_base64_token(line).unwrap_or(line)
}

/// Whether `name` labels a token, as `token`, `export API_TOKEN` and `Authorization` do.
fn is_label(name: &str) -> bool {
    let name = name.strip_prefix("export ").unwrap_or(name).trim().to_ascii_lowercase();
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && ["token", "tokens", "authorization"].iter().any(|end| name.ends_with(end))
}

/// The token without the punctuation of a list around it, if it has only hex or base64 characters (`b64token` of RFC
/// 6750). In a password of arbitrary characters, a comma or a bracket may be part of the password.
fn as_base64_token(text: &str) -> Option<&str> {
    let inner = text.trim_matches(['"', '\'', ',', ';', '[', ']', '<', '>']);
    let is_plain = inner.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte));
    (is_plain && inner.len() >= TOKEN_BYTES_MIN).then_some(inner)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const ONE: &str = "0123456789abcdef";

    #[test]
    fn a_file_has_one_token_per_line() {
        let lines = parse_file(format!("# old\n\n{ONE}\r\n  {ONE}ffff  \n").as_bytes(), FILE_TOKENS_MAX).unwrap();
        let tokens: Vec<_> = lines.into_iter().map(|line| line.token).collect();
        assert_eq!(tokens, [Token::parse(ONE).unwrap(), Token::parse(&format!("{ONE}ffff")).unwrap()]);
        for (text, why) in [
            (String::new(), "no token"),
            ("# nothing\n".to_owned(), "no token"),
            (format!("{ONE}\nshort\n"), "line 2"),
            (format!("{ONE} {ONE}"), "line 1"),
            ("x".repeat(TOKEN_BYTES_MAX + 1), "line 1"),
            (format!("{ONE}\n").repeat(FILE_TOKENS_MAX + 1), "more than 64"),
        ] {
            let error = parse_file(text.as_bytes(), FILE_TOKENS_MAX).unwrap_err();
            assert!(error.contains(why), "{error}");
            assert!(!error.contains("short") && !error.contains(ONE), "{error} gives a secret away");
        }
    }

    #[test]
    fn a_file_that_everybody_may_read_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), ONE).unwrap();
        for (mode, is_fine) in [(0o600, true), (0o640, true), (0o644, false), (0o602, false), (0o660, true)] {
            std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(read_file(file.path()).is_ok(), is_fine, "{mode:o}");
        }
        assert!(matches!(read_file(Path::new("/nowhere/token")), Err(Error::Unreadable { .. })));
    }

    #[test]
    fn a_token_is_known_by_its_digest_and_never_printed() {
        let known = [TokenDigest::of(b"a"), TokenDigest::of(b"b")];
        assert!(TokenDigest::of(b"b").is_among(&known));
        assert!(!TokenDigest::of(b"c").is_among(&known) && !TokenDigest::of(b"a").is_among(&[]));
        let printed = format!("{:?} {:?}", Token::parse(ONE).unwrap(), known[0]);
        assert_eq!(printed, "Token(hidden) TokenDigest(hidden)");
    }
}
