//! Access control for clients: the rules of `[access]`, and the function that checks a request against them. Pure.
//!
//! ```text
//!   uid, gid from the kernel ─┐
//!   the presented token ──────┴─► ClientIdentity ─┐
//!   rules, in any order ──────────────────────────┼─► check ─► allowed, or why not
//!   the right that is needed ───────► Permission ─┘
//! ```
//!
//! With no rules, everything is allowed. With any rule, whatever no rule allows is denied. Rules only grant rights and never revoke them,
//! so their order does not matter.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::token::TokenDigest;
use crate::types::{Namespace, Org, ShardId};

/// The most rules.
pub const RULES_MAX: usize = 1024;
/// The most uids, gids, orgs or namespaces of one rule.
pub const RULE_ITEMS_MAX: usize = 256;

/// A pattern that matches one name, all names with a prefix, or all names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pattern {
    /// `*`
    Any,
    /// `team-*`
    Prefix(String),
    /// A name as it is.
    Exact(String),
}

impl Pattern {
    /// Reads a pattern of orgs; the org that stands for "no org" is written as `_`, or as an empty text.
    #[must_use]
    pub fn of_orgs(text: &str) -> Option<Self> {
        Self::parse(text, |name| Org::parse(name).ok().map(Into::into))
    }

    /// Reads a pattern of namespaces.
    #[must_use]
    pub fn of_namespaces(text: &str) -> Option<Self> {
        Self::parse(text, |name| Namespace::parse(name).ok().map(Into::into))
    }

    fn parse(text: &str, name: impl Fn(&str) -> Option<String>) -> Option<Self> {
        match text.strip_suffix('*') {
            Some("") => Some(Self::Any),
            // A prefix must itself be a valid name.
            Some(prefix) => Namespace::parse(prefix).ok().map(|prefix| Self::Prefix(prefix.into())),
            None => name(text).map(Self::Exact),
        }
    }

    /// Whether it matches every name that `other` does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (_, Self::Exact(name)) | (Self::Prefix(_), Self::Prefix(name)) => self.matches(name),
            _ => *self == Self::Any,
        }
    }

    /// Whether the pattern matches `name`.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Prefix(prefix) => name.starts_with(prefix.as_str()),
            Self::Exact(exact) => name == exact,
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
            Self::Exact(exact) => f.write_str(exact),
        }
    }
}

/// Shards, written as `org/namespace` with a [`Pattern`] on either side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardPattern(Pattern, Pattern);

impl ShardPattern {
    /// `None` if `text` is not a valid pattern.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (org, namespace) = text.split_once('/')?;
        Some(Self(Pattern::of_orgs(org)?, Pattern::of_namespaces(namespace)?))
    }

    pub(super) fn orgs(&self) -> &Pattern {
        &self.0
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.0.covers(&other.0) && self.1.covers(&other.1)
    }

    pub(crate) fn matches(&self, shard: &ShardId) -> bool {
        self.0.matches(shard.org.as_str()) && self.1.matches(shard.namespace.as_str())
    }
}

impl fmt::Display for ShardPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, self.1)
    }
}

/// What a rule allows on the shards that it names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grant {
    /// To read, list and watch.
    Read,
    /// To write, and to read.
    Write,
}

/// One access rule: which callers it applies to, and what they may do on which shards. All its conditions must hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rule {
    /// Matches any of these uids, or every uid if empty.
    pub uids: Vec<u32>,
    /// Matches any of these primary gids, or every gid if empty.
    pub gids: Vec<u32>,
    /// Matches a caller that presents one of the tokens in this file.
    pub token_file: Option<PathBuf>,
    /// The orgs whose shards the rule covers.
    pub orgs: Vec<Pattern>,
    pub namespaces: Vec<Pattern>,
    /// What may be done there.
    pub allow: Option<Grant>,
    /// Allows changing the cluster, and copying and checkpointing the rule's shards (all shards if the rule names no orgs).
    pub admin: bool,
}

impl Rule {
    /// True if the rule has no condition, and so applies to any process that can open the socket.
    #[must_use]
    pub fn is_for_anyone(&self) -> bool {
        self.uids.is_empty() && self.gids.is_empty() && self.token_file.is_none()
    }

    /// Whether the caller meets all of the rule's conditions.
    fn is_for(&self, identity: &ClientIdentity, tokens: &Tokens) -> bool {
        let is_peer = |ids: &[u32], id: fn(&Peer) -> u32| {
            ids.is_empty() || identity.peer.as_ref().is_some_and(|peer| ids.contains(&id(peer)))
        };
        let has_token = |file: &Path| identity.token.as_ref().is_some_and(|token| token.is_among(tokens.of(file)));
        is_peer(&self.uids, |peer| peer.uid)
            && is_peer(&self.gids, |peer| peer.gid)
            && self.token_file.as_deref().is_none_or(has_token)
    }

    /// Whether the rule covers the shard.
    fn covers(&self, shard: &ShardId) -> bool {
        self.orgs.iter().any(|org| org.matches(shard.org.as_str()))
            && self.namespaces.iter().any(|namespace| namespace.matches(shard.namespace.as_str()))
    }

    fn allows(&self, want: Permission<'_>) -> bool {
        match want {
            Permission::Anything => true,
            Permission::Read(shard) => self.allow >= Some(Grant::Read) && self.covers(shard),
            Permission::Write(shard) => self.allow >= Some(Grant::Write) && self.covers(shard),
            Permission::Govern | Permission::KeepSome => self.admin,
            Permission::Keep(shard) => self.admin && (self.orgs.is_empty() || self.covers(shard)),
        }
    }
}

/// The process at the other end of a connection, as the kernel knows it from when it connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// Its effective user.
    pub uid: u32,
    /// Its effective primary group.
    pub gid: u32,
}

/// What is known about a caller.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientIdentity {
    /// `None` over TCP, or if the OS did not report the peer's credentials.
    pub peer: Option<Peer>,
    /// The token that the caller presented, which may be invalid.
    pub token: Option<TokenDigest>,
}

/// The currently valid tokens, by token file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens(BTreeMap<PathBuf, Vec<TokenDigest>>);

impl Tokens {
    /// The tokens of one file. Empty if the file cannot be read.
    fn of(&self, file: &Path) -> &[TokenDigest] {
        self.0.get(file).map_or(&[], Vec::as_slice)
    }

    /// Whether any token file contains `token`.
    #[must_use]
    pub fn know(&self, token: &TokenDigest) -> bool {
        // `|` instead of `any`, so that the time taken does not show which file has the token.
        self.0.values().fold(false, |found, known| found | token.is_among(known))
    }
}

impl FromIterator<(PathBuf, Vec<TokenDigest>)> for Tokens {
    fn from_iter<I: IntoIterator<Item = (PathBuf, Vec<TokenDigest>)>>(files: I) -> Self {
        Self(files.into_iter().collect())
    }
}

/// The right that a request needs.
#[derive(Debug, Clone, Copy)]
pub enum Permission<'a> {
    /// To request a list that is filtered down to what the caller may read.
    Anything,
    /// To read, list or watch a shard.
    Read(&'a ShardId),
    /// To write to a shard.
    Write(&'a ShardId),
    /// To change the cluster.
    Govern,
    /// To request a list that is filtered down to what the caller may copy.
    KeepSome,
    /// To copy or checkpoint a shard.
    Keep(&'a ShardId),
}

impl fmt::Display for Permission<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anything => f.write_str("list what is stored"),
            Self::Read(shard) => write!(f, "read {shard}"),
            Self::Write(shard) => write!(f, "write to {shard}"),
            Self::Govern => f.write_str("administrate this cluster"),
            Self::KeepSome => f.write_str("list what is to be backed up"),
            Self::Keep(shard) => write!(f, "copy or checkpoint {shard}"),
        }
    }
}

/// Why a request is denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// The caller is unauthenticated, and a token might grant access.
    TokenNeeded,
    /// A token is required, and the one presented is invalid.
    TokenUnknown,
    /// The caller is known, but lacks the right.
    Forbidden,
}

/// Whether these rules make it safe to serve clients at `address`. Loopback always is.
pub(crate) fn may_listen(rules: &[Rule], address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback() || demands_tokens(rules)
}

/// Whether a TCP client needs a token: a rule asks only for one, and no rule is open to anyone. Rules by uid and gid never match over TCP.
pub(crate) fn demands_tokens(rules: &[Rule]) -> bool {
    let is_by_token = |rule: &Rule| rule.token_file.is_some() && rule.uids.is_empty() && rule.gids.is_empty();
    rules.iter().any(is_by_token) && !rules.iter().any(Rule::is_for_anyone)
}

/// Decides whether any rule gives `identity` the right `want`.
pub fn check(rules: &[Rule], tokens: &Tokens, identity: &ClientIdentity, want: Permission<'_>) -> Result<(), Denial> {
    let holds = |rule: &&Rule| rule.is_for(identity, tokens);
    if rules.is_empty() || rules.iter().filter(|rule| rule.allows(want)).any(|rule| holds(&rule)) {
        return Ok(());
    }
    // The request is denied. What remains is to choose the reason.
    if identity.token.is_some_and(|token| !tokens.know(&token)) {
        return Err(Denial::TokenUnknown);
    }
    let is_known = rules.iter().any(|rule| holds(&rule));
    let takes_tokens = rules.iter().any(|rule| rule.token_file.is_some());
    Err(if identity.token.is_none() && !is_known && takes_tokens { Denial::TokenNeeded } else { Denial::Forbidden })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &[u8] = b"the old token of acme";
    const NEW: &[u8] = b"the new token of acme";
    const BETA: &[u8] = b"the token of team-beta";

    fn patterns(texts: &[&str]) -> Vec<Pattern> {
        texts.iter().map(|text| Pattern::of_orgs(text).unwrap()).collect()
    }

    fn rule(orgs: &[&str], namespaces: &[&str], allow: Grant) -> Rule {
        Rule { orgs: patterns(orgs), namespaces: patterns(namespaces), allow: Some(allow), ..Rule::default() }
    }

    /// Uids 1000 and 1001 may write to the org `app`. An acme token may write to `acme`, and a beta token may read `team-*/pub`. Gid 7
    /// with an acme token is an admin of everything, and uid 9 is an admin that may copy only `acme/a`.
    fn rules() -> Vec<Rule> {
        vec![
            Rule { uids: vec![1000, 1001], ..rule(&["app"], &["*"], Grant::Write) },
            Rule { token_file: Some("acme".into()), ..rule(&["acme"], &["*"], Grant::Write) },
            Rule { token_file: Some("beta".into()), ..rule(&["team-*"], &["pub"], Grant::Read) },
            Rule { gids: vec![7], token_file: Some("acme".into()), admin: true, ..Rule::default() },
            Rule {
                uids: vec![9],
                orgs: patterns(&["acme"]),
                namespaces: patterns(&["a"]),
                admin: true,
                ..Rule::default()
            },
        ]
    }

    /// The file `acme` has two tokens, as during a rotation. Both are valid.
    fn tokens() -> Tokens {
        let of = |tokens: &[&[u8]]| tokens.iter().map(|token| TokenDigest::of(token)).collect();
        [("acme".into(), of(&[OLD, NEW])), ("beta".into(), of(&[BETA]))].into_iter().collect()
    }

    fn identity(uid: u32, gid: u32, token: Option<&[u8]>) -> ClientIdentity {
        ClientIdentity { peer: Some(Peer { uid, gid }), token: token.map(TokenDigest::of) }
    }

    fn shard(name: &str) -> ShardId {
        let (org, namespace) = name.split_once('/').unwrap();
        ShardId::parse(org, namespace).unwrap()
    }

    #[test]
    fn with_no_rules_everything_is_allowed() {
        for want in [Permission::Write(&shard("a/b")), Permission::Govern, Permission::Keep(&shard("a/b"))] {
            assert_eq!(check(&[], &Tokens::default(), &ClientIdentity::default(), want), Ok(()));
        }
    }

    #[test]
    fn with_rules_what_none_allows_is_denied() {
        use Denial::{Forbidden, TokenNeeded, TokenUnknown};
        let (app, acme, open, closed) = (shard("app/x"), shard("acme/x"), shard("team-a/pub"), shard("team-a/priv"));
        let (kept, system) = (shard("acme/a"), shard("_/default"));
        let app_user = || identity(1000, 1000, None);
        let nobody = || identity(5, 5, None);
        for (identity, want, expected) in [
            (app_user(), Permission::Write(&app), Ok(())),
            (identity(1001, 0, None), Permission::Read(&app), Ok(())),
            (app_user(), Permission::Read(&acme), Err(Forbidden)),
            (app_user(), Permission::Read(&system), Err(Forbidden)),
            (app_user(), Permission::Govern, Err(Forbidden)),
            (app_user(), Permission::Keep(&app), Err(Forbidden)),
            (app_user(), Permission::KeepSome, Err(Forbidden)),
            (app_user(), Permission::Anything, Ok(())),
            // An invalid token is ignored if no token is required.
            (identity(1000, 1000, Some(b"?")), Permission::Write(&app), Ok(())),
            (identity(1000, 1000, Some(b"?")), Permission::Write(&acme), Err(TokenUnknown)),
            (identity(1000, 1000, Some(NEW)), Permission::Write(&acme), Ok(())),
            (nobody(), Permission::Read(&app), Err(TokenNeeded)),
            (nobody(), Permission::Anything, Err(TokenNeeded)),
            (nobody(), Permission::Govern, Err(TokenNeeded)),
            (ClientIdentity::default(), Permission::Read(&app), Err(TokenNeeded)),
            (identity(5, 5, Some(b"")), Permission::Anything, Err(TokenUnknown)),
            (identity(5, 5, Some(OLD)), Permission::Write(&acme), Ok(())),
            (identity(5, 5, Some(NEW)), Permission::Write(&acme), Ok(())),
            (identity(5, 5, Some(NEW)), Permission::Read(&app), Err(Forbidden)),
            (identity(5, 5, Some(NEW)), Permission::Govern, Err(Forbidden)),
            (identity(5, 7, Some(NEW)), Permission::Govern, Ok(())),
            (identity(5, 7, Some(BETA)), Permission::Govern, Err(Forbidden)),
            (identity(5, 7, None), Permission::Govern, Err(TokenNeeded)),
            (identity(5, 5, Some(BETA)), Permission::Read(&open), Ok(())),
            (identity(5, 5, Some(BETA)), Permission::Write(&open), Err(Forbidden)),
            (identity(5, 5, Some(BETA)), Permission::Read(&closed), Err(Forbidden)),
            (identity(5, 5, Some(BETA)), Permission::Read(&acme), Err(Forbidden)),
            // An admin needs no right to read. It may copy the orgs that its rule names, or all orgs if the rule names none.
            (identity(5, 7, Some(NEW)), Permission::Keep(&closed), Ok(())),
            (identity(9, 9, None), Permission::Keep(&kept), Ok(())),
            (identity(9, 9, None), Permission::Keep(&acme), Err(Forbidden)),
            (identity(9, 9, None), Permission::Read(&kept), Err(Forbidden)),
        ] {
            assert_eq!(check(&rules(), &tokens(), &identity, want), expected, "{identity:?} {want}");
        }
    }

    #[test]
    fn tokens_of_a_missing_file_are_unknown() {
        let acme = shard("acme/x");
        let shown = identity(5, 5, Some(NEW));
        assert_eq!(check(&rules(), &Tokens::default(), &shown, Permission::Read(&acme)), Err(Denial::TokenUnknown));
    }

    #[test]
    fn no_token_is_asked_for_if_no_rule_takes_one() {
        let rules = [Rule { uids: vec![1], ..rule(&["*"], &["*"], Grant::Write) }];
        let denied = check(&rules, &Tokens::default(), &identity(2, 2, None), Permission::Read(&shard("a/b")));
        assert_eq!(denied, Err(Denial::Forbidden));
    }

    #[test]
    fn patterns_match_a_name_a_prefix_or_everything() {
        for (text, matching, others) in [
            ("*", &["a", "_"] as &[&str], &[] as &[&str]),
            ("team-*", &["team-", "team-a"], &["team", "ateam-a"]),
            ("acme", &["acme"], &["acme2", "acm"]),
            ("_", &["_"], &["a"]),
            ("", &["_"], &["a"]),
        ] {
            let pattern = Pattern::of_orgs(text).unwrap();
            assert!(matching.iter().all(|name| pattern.matches(name)), "{text}");
            assert!(!others.iter().any(|name| pattern.matches(name)), "{text}");
            assert_eq!(Pattern::of_orgs(&pattern.to_string()), Some(pattern));
        }
        for text in ["a/b", "*a", "a**", "-a*", "..", "outrigger.system"] {
            assert_eq!(Pattern::of_orgs(text), None, "{text}");
        }
        assert_eq!(Pattern::of_namespaces(""), None);
    }
}
