//! Maps the keys of a connection to shards. Pure.
//!
//! Normally every key lives in the connection's shard, whatever its name. The exception is an *org-wide* connection, one that has logged in
//! as `<org>/*`. There, a key of the form `<kind>/<namespace>/…` lives in the namespace that it names, if its kind is one of
//! `CANONICAL_KINDS`: `wf/payments/1` lives in `payments`. Any other key lives in `default`.
//!
//! Database 3 of the namespace `ns` is the namespace `ns.3`, and database 0 is `ns` itself.

use std::borrow::Cow;

use super::args::{DATABASES, Refusal};
use super::key_encoding::encoded_prefix;
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, parse_org};
use crate::api::execution::executor::ForwardedKeyspace;
use crate::store::{CANONICAL_KINDS, ns_from_key};
use crate::types::{Key, NAME_BYTES_MAX, Namespace, Org, ShardId};

/// Stands for the namespace in a user name, and lets each key name its own.
const ANY_NAMESPACE: &str = "*";

/// How a connection's keys map to shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Keyspace {
    /// The shard of the keys that name no namespace, in the selected database.
    pub(super) shard: ShardId,
    /// Whether keys may name their namespace.
    is_org_wide: bool,
    database: u8,
}

impl From<ForwardedKeyspace> for Keyspace {
    fn from(ForwardedKeyspace { shard, is_org_wide, database }: ForwardedKeyspace) -> Self {
        Self { shard, is_org_wide, database }
    }
}

impl Keyspace {
    pub(super) fn pack(&self) -> ForwardedKeyspace {
        ForwardedKeyspace { shard: self.shard.clone(), is_org_wide: self.is_org_wide, database: self.database }
    }

    /// Before a login: the shard `_/default`. `_` is the *sentinel* org, which stands in while no org is named.
    pub(super) fn before_login() -> Self {
        Self {
            shard: ShardId { org: Org::sentinel(), namespace: Namespace::default_name() },
            is_org_wide: false,
            database: 0,
        }
    }

    /// The keyspace of a user name, which is `<org>/<namespace>` or `<org>/*`. `None` for Redis' user `default`, which changes nothing.
    pub(super) fn of_user(name: &[u8]) -> Result<Option<Self>, Refusal> {
        if name == b"default" {
            return Ok(None);
        }
        let text = std::str::from_utf8(name).unwrap_or_default();
        // Some clients send the user name of a URL without decoding it.
        let Some((org, namespace)) = ["/", "%2F", "%2f"].iter().find_map(|slash| text.split_once(slash)) else {
            let got = name.get(..name.len().min(128)).unwrap_or_default().escape_ascii();
            return Err(Refusal::new(format!(
                "ERR the user picks the shard: want '<org>/<namespace>' or '<org>/*', got '{got}'"
            )));
        };
        let is_org_wide = namespace == ANY_NAMESPACE;
        let default = Namespace::default_name();
        let namespace = if is_org_wide { default.as_str() } else { namespace };
        let shard = ShardId { org: parse_org(org)?, namespace: Namespace::parse(namespace).map_err(ApiError::from)? };
        Ok(Some(Self { shard, is_org_wide, database: 0 }))
    }

    pub(super) fn database(&self) -> u8 {
        self.database
    }

    /// The shard of database 0, which the user named. Unrelated to a shard's home node.
    pub(super) fn base_shard(&self) -> ShardId {
        let name = self.shard.namespace.as_str().rsplit_once('.').filter(|_| self.database > 0);
        let namespace = name.and_then(|(name, _)| Namespace::parse(name).ok());
        ShardId { org: self.shard.org.clone(), namespace: namespace.unwrap_or_else(|| self.shard.namespace.clone()) }
    }

    /// This user's keys in `database`.
    pub(super) fn select(&self, database: u8) -> Result<Self, ApiError> {
        let ShardId { org, namespace } = self.base_shard();
        Ok(Self { shard: ShardId { org, namespace: namespace_of_database(namespace, database)? }, database, ..*self })
    }

    /// Every database that this user can select, in order.
    pub(super) fn databases(&self) -> Vec<Self> {
        (0..DATABASES).filter_map(|database| self.select(database).ok()).collect()
    }

    /// The single shard in which all keys live, if there is one. Otherwise each command is authorized for the shards of its keys.
    pub(super) fn single_shard(&self) -> Option<&ShardId> {
        (!self.is_org_wide).then_some(&self.shard)
    }

    pub(super) fn address(&self, key: Key) -> Result<Address, ApiError> {
        Ok(Address { shard: self.shard_of(key.as_str())?.into_owned(), key })
    }

    /// Where `key` lives.
    pub(super) fn shard_of(&self, key: &str) -> Result<Cow<'_, ShardId>, ApiError> {
        let is_canonical =
            |(kind, namespace, _): &(&str, &str, &str)| CANONICAL_KINDS.contains(kind) && !namespace.is_empty();
        let named = ns_from_key(key).filter(|parts| self.is_org_wide && is_canonical(parts));
        let Some((_, namespace, _)) = named else { return Ok(Cow::Borrowed(&self.shard)) };
        let namespace = namespace_of_database(Namespace::parse(namespace)?, self.database)?;
        Ok(Cow::Owned(ShardId { org: self.shard.org.clone(), namespace }))
    }

    /// The single shard that holds all these keys.
    pub(super) fn common_shard(&self, keys: &[&Key]) -> Result<Cow<'_, ShardId>, ApiError> {
        let mut shards = keys.iter().map(|key| self.shard_of(key.as_str()));
        let first = shards.next().unwrap_or(Ok(Cow::Borrowed(&self.shard)))?;
        shards.try_fold(first, |first, next| if first == next? { Ok(first) } else { Err(several_shards_error()) })
    }

    /// The shard and the prefix of the keys that match a pattern. `literal` is the pattern's part before any wildcard, and the prefix is as
    /// much of it as is valid text. A pattern that spells out `kind/namespace/` may refer to another namespace than the connection's.
    pub(super) fn shard_and_prefix(&self, literal: &[u8]) -> Result<(ShardId, String), ApiError> {
        let valid = encoded_prefix(literal);
        let names_one = valid.splitn(3, '/').count() == 3;
        let shard = if names_one { self.shard_of(valid)?.into_owned() } else { self.shard.clone() };
        Ok((shard, valid.to_owned()))
    }
}

/// The namespace that holds this database of `namespace`.
fn namespace_of_database(namespace: Namespace, database: u8) -> Result<Namespace, ApiError> {
    if database == 0 {
        return Ok(namespace);
    }
    let name = format!("{namespace}.{database}");
    Namespace::parse(&name).map_err(|_| {
        ApiError::Invalid(format!(
            "database {database} is the namespace {name}, and a name has at most {NAME_BYTES_MAX} bytes: use a shorter namespace"
        ))
})
}

/// The error for `what`, such as "a script", if it tries to continue in another database.
pub(super) fn several_databases_error(what: &str) -> ApiError {
    ApiError::Invalid(format!("{what} works on the keys of one database, as each database is a shard of its own"))
}

/// The error for an atomic command whose keys live in different shards.
pub(super) fn several_shards_error() -> ApiError {
    ApiError::Invalid("the keys are of several namespaces; what happens at once can only be in one of them".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(user: &str) -> Keyspace {
        Keyspace::of_user(user.as_bytes()).unwrap().unwrap()
    }

    /// The shard in which `key` lives for a connection of this user, or the error.
    fn place(user: &str, key: &str) -> String {
        of(user).shard_of(key).map_or_else(|error| error.resp_line(), |shard| shard.to_string())
    }

    /// `SET id/42 alice` must not go to a namespace 42, nor `SET id/user:7/x` fail, unless the user asked for keys to name namespaces.
    #[test]
    fn only_an_org_wide_connection_sends_keys_elsewhere() {
        for key in ["id/42", "id/user:7/x", "idem/0b2f-1c/x", "ns/a", "wf/mail/1", "k", "wf/"] {
            assert_eq!(place("acme/pay", key), "acme/pay", "{key}");
        }
        assert_eq!(place("acme/*", "wf/mail/1"), "acme/mail");
        assert_eq!(place("acme/*", "ns/a"), "acme/a");
        assert_eq!(place("acme/*", "wf/default/1"), "acme/default");
        for key in ["k", "order/mail/1", "wf", "wf/"] {
            assert_eq!(place("acme/*", key), "acme/default", "{key}");
        }
        // `user:7` is not a valid name for a namespace.
        assert!(place("acme/*", "id/user:7/x").starts_with("ERR "), "that names no namespace that there can be");
    }

    #[test]
    fn patterns_look_where_their_keys_live() {
        let place = |user: &str, literal: &[u8]| {
            let (shard, prefix) = of(user).shard_and_prefix(literal).unwrap();
            (shard.to_string(), prefix)
        };
        let at = |shard: &str, prefix: &str| (shard.to_owned(), prefix.to_owned());
        assert_eq!(place("acme/*", b"wf/mail/1"), at("acme/mail", "wf/mail/1"));
        assert_eq!(place("acme/*", b"wf/ma"), at("acme/default", "wf/ma"));
        assert_eq!(place("acme/pay", b"wf/mail/1"), at("acme/pay", "wf/mail/1"));
        assert_eq!(place("acme/pay", b"a\xff"), at("acme/pay", "a"));
    }

    #[test]
    fn a_user_names_a_shard() {
        assert_eq!(Keyspace::of_user(b"default"), Ok(None));
        for bad in [&b"acme"[..], b"", b"acme/", b"acme/**", b"/*/", b"\xff/a"] {
            assert!(Keyspace::of_user(bad).is_err(), "{bad:?}");
        }
    }
}
