//! Parses the lists of tables in `[access]` and `[limits]`, strictly.
//!
//! Leaving something out of a rule never widens it: a rule must say which callers it applies to, and on which orgs it allows something.

use std::path::PathBuf;

use bytesize::ByteSize;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Table;

use super::ConfigError;
use super::layers::{Layers, Raw, shortened};
use crate::api::access::{Grant, Pattern, RULE_ITEMS_MAX, RULES_MAX, Rule, ShardPattern};
use crate::api::limits::{LIMITS_MAX, OrgLimit, ShardLimit};

/// One value, or several.
#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "uid and gid take a number from 0 up or a list of them, orgs and namespaces a text or a list"
)]
enum OneOrMany<T> {
    One(T),
    Many(Vec<T>),
}

/// A whole number. Also one that is written as `1000.0`, as Helm writes all numbers.
#[derive(Deserialize)]
#[serde(try_from = "toml::Value")]
struct WholeNumber(u32);

impl TryFrom<toml::Value> for WholeNumber {
    type Error = String;

    #[expect(clippy::cast_possible_truncation, reason = "what is cut off shows when it is compared")]
    fn try_from(value: toml::Value) -> Result<Self, String> {
        let number = match value {
            toml::Value::Integer(number) => Some(number),
            toml::Value::Float(number) => {
                Some(number as i64).filter(|whole| (*whole as f64).total_cmp(&number).is_eq())
            }
            _ => None,
        };
        let whole = number.and_then(|number| u32::try_from(number).ok());
        whole.map(Self).ok_or_else(|| format!("want a number from 0 to {}", u32::MAX))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleTable {
    uid: Option<OneOrMany<WholeNumber>>,
    gid: Option<OneOrMany<WholeNumber>>,
    token_file: Option<String>,
    #[serde(default)]
    anyone: bool,
    orgs: Option<OneOrMany<String>>,
    namespaces: Option<OneOrMany<String>>,
    allow: Option<String>,
    #[serde(default)]
    admin: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LimitTable {
    org: String,
    bytes_max: Option<String>,
    requests_per_second_max: Option<WholeNumber>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShardLimitTable {
    shard: String,
    bytes_max: String,
    evict: Option<toml::Value>,
}

/// The smallest cache. Even an empty file takes up part of the limit, and a cache needs some space to work in.
const CACHE_BYTES_MIN: u64 = 256 * 1024;

pub(super) fn rules(layers: &Layers) -> Result<Vec<Rule>, ConfigError> {
    each(layers, "access.rules", RULES_MAX, rule)
}

pub(super) fn limits(layers: &Layers) -> Result<Vec<OrgLimit>, ConfigError> {
    each(layers, "limits.orgs", LIMITS_MAX, limit)
}

pub(super) fn shard_limits(layers: &Layers) -> Result<Vec<ShardLimit>, ConfigError> {
    each(layers, "limits.shards", LIMITS_MAX, shard_limit)
}

/// Reads each table in the list at `key` with `read`. There may be at most `max`.
fn each<R: DeserializeOwned, T>(
    layers: &Layers,
    key: &'static str,
    max: usize,
    read: impl Fn(R) -> Result<T, String>,
) -> Result<Vec<T>, ConfigError> {
    let Some(setting) = layers.get(key) else { return Ok(Vec::new()) };
    let tables: &[Table] = match &setting.raw {
        Raw::Tables(tables) if tables.len() <= max => tables,
        Raw::List(texts) if texts.is_empty() => &[],
        _ => {
            return Err(
                layers.invalid_value(key, &format!("a list of at most {max} tables, as in config/outrigger.toml"))
            );
        }
    };
    let read = |(index, table): (usize, &Table)| {
        let strict = table.clone().try_into().map_err(|why: toml::de::Error| crate::text::redacted(why.message()));
        strict.and_then(&read).map_err(|why| ConfigError::InvalidTable {
            key,
            origin: setting.origin.clone(),
            place: index + 1,
            why: shortened(why.escape_debug().to_string()),
        })
    };
    tables.iter().enumerate().map(read).collect()
}

/// Validates one table of `access.rules`.
fn rule(table: RuleTable) -> Result<Rule, String> {
    let allow = match table.allow.as_deref() {
        None => None,
        Some("read") => Some(Grant::Read),
        Some("write") => Some(Grant::Write),
        Some(other) => return Err(format!("allow = {other:?}: want \"read\" or \"write\", which includes it")),
    };
    if allow.is_none() && !table.admin {
        return Err("it allows nothing: want allow = \"read\" or \"write\", or admin = true".to_owned());
    }
    if allow.is_some() && table.orgs.is_none() {
        return Err("orgs are missing: want the orgs where it allows that; [\"*\"] for all".to_owned());
    }
    let orgs = patterns("orgs", table.orgs, Pattern::of_orgs)?;
    let namespaces = match table.namespaces {
        None if orgs.is_empty() => Vec::new(),
        None => vec![Pattern::Any],
        Some(_) if orgs.is_empty() => return Err("namespaces without orgs: want the orgs that they are of".to_owned()),
        some => patterns("namespaces", some, Pattern::of_namespaces)?,
    };
    let token_file = match table.token_file {
        Some(path) if path.is_empty() || path.contains('\0') => return Err("token_file: want a path".to_owned()),
        Some(path) if crate::text::looks_secret(&path) && !std::path::Path::new(&path).exists() => {
            return Err("token_file: want the path of a file, not its contents".to_owned());
        }
        path => path.map(PathBuf::from),
    };
    let (uids, gids) = (ids("uid", table.uid)?, ids("gid", table.gid)?);
    let rule = Rule { uids, gids, token_file, orgs, namespaces, allow, admin: table.admin };
    match (rule.is_for_anyone(), table.anyone) {
        (true, false) => Err("it says not for whom: want uid, gid, token_file, or anyone = true".to_owned()),
        (false, true) => Err("anyone = true beside uid, gid or token_file: want one or the other".to_owned()),
        _ => Ok(rule),
    }
}

/// The values of the field `name` as a list, which is empty only if the field is absent. `what` names them in the error.
fn items<T>(name: &str, given: Option<OneOrMany<T>>, what: &str) -> Result<Vec<T>, String> {
    match given {
        None => Ok(Vec::new()),
        Some(OneOrMany::One(one)) => Ok(vec![one]),
        // An empty list would match everybody, although its author meant nobody.
        Some(OneOrMany::Many(many)) if (1..=RULE_ITEMS_MAX).contains(&many.len()) => Ok(many),
        Some(_) => Err(format!("{name}: want 1 to {RULE_ITEMS_MAX} {what}")),
    }
}

fn ids(name: &str, ids: Option<OneOrMany<WholeNumber>>) -> Result<Vec<u32>, String> {
    Ok(items(name, ids, "numbers")?.into_iter().map(|WholeNumber(id)| id).collect())
}

fn patterns(
    name: &str,
    texts: Option<OneOrMany<String>>,
    parse: fn(&str) -> Option<Pattern>,
) -> Result<Vec<Pattern>, String> {
    let texts = items(name, texts, "names")?;
    // An empty name usually comes from a template with an unset variable. It would open the org that all clients share.
    if texts.iter().any(String::is_empty) {
        return Err(format!("{name}: a name is empty; the shared org is called _"));
    }
    let wrong =
        |text: &str| format!("{name}: {text:?} is neither a name nor \"*\" nor a name's beginning as in \"team-*\"");
    texts.iter().map(|text| parse(text).ok_or_else(|| wrong(text))).collect()
}

/// Validates one table of `limits.orgs`.
fn limit(table: LimitTable) -> Result<OrgLimit, String> {
    if table.org.is_empty() {
        return Err("org is empty; the shared org is called _".to_owned());
    }
    let org = Pattern::of_orgs(&table.org).ok_or_else(|| format!("org = {:?}: want a name, or \"*\"", table.org))?;
    let bytes_max = table.bytes_max.as_deref().map(bytes_max).transpose()?;
    let requests_per_second_max = table.requests_per_second_max.map(|WholeNumber(number)| number);
    if requests_per_second_max == Some(0) {
        return Err("requests_per_second_max = 0: want 1 or more".to_owned());
    }
    if bytes_max.is_none() && requests_per_second_max.is_none() {
        return Err("it limits nothing: want bytes_max or requests_per_second_max".to_owned());
    }
    Ok(OrgLimit { org, bytes_max, requests_per_second_max })
}

/// Validates one table of `limits.shards`. With `evict`, the shard is a cache.
fn shard_limit(ShardLimitTable { shard, bytes_max: size, evict }: ShardLimitTable) -> Result<ShardLimit, String> {
    let pattern = ShardPattern::parse(&shard).filter(|_| !shard.starts_with('/') && !shard.ends_with('/'));
    let shard = pattern.ok_or_else(|| format!("shard = {shard:?}: want org/namespace, as in \"acme/cache*\""))?;
    let (evict, evicts_only_expiring) = match evict {
        None => (false, false),
        Some(toml::Value::Boolean(evict)) => (evict, false),
        Some(toml::Value::String(word)) if word == "expiring" => (true, true),
        Some(_) => {
            return Err("evict: want true, false, or \"expiring\" to evict only keys with a time to live".to_owned());
        }
    };
    match bytes_max(&size)? {
        bytes_max if evict && bytes_max < CACHE_BYTES_MIN => {
            Err(format!("bytes_max = {size:?}: want 256KiB or more for a cache"))
        }
        bytes_max => Ok(ShardLimit { shard, bytes_max, evict, evicts_only_expiring }),
    }
}

fn bytes_max(text: &str) -> Result<u64, String> {
    let bytes = text.parse::<ByteSize>().map(|size| size.as_u64());
    bytes.map_err(|_| format!("bytes_max = {text:?}: want a size, as in \"10GiB\""))
}
