//! Reads the URL of a Redis, in the forms that `redis-cli` and client libraries take. Errors name the part that is wrong, and never quote
//! it: in a mistyped URL, any part may be the password.

use std::path::Path;

use percent_encoding::percent_decode_str;

use super::tls::TlsOptions;

const DEFAULT_PORT: u16 = 6379;
/// A parameter with one of these in its name tunes a library's connections, and is ignored.
const TUNING: &str = "timeout retry retries pool conn idle keepalive health protocol client lib encoding decode family buffer \
                      persistent nodelay readycheck offlinequeue";

pub(super) enum RedisLocation {
    Unix(String),
    /// An IPv6 host keeps its brackets.
    Tcp {
        host: String,
        port: u16,
    },
}

pub(super) struct RedisUrl {
    pub(super) location: RedisLocation,
    pub(super) user: Vec<u8>,
    pub(super) password: Vec<u8>,
    pub(super) database: Option<u64>,
    pub(super) has_tls: bool,
    pub(super) tls: TlsOptions,
}

impl RedisUrl {
    /// The URL's parameters add to `tls`, the options of the command line.
    pub(super) fn parse(text: &str, mut tls: TlsOptions) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let text = ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text);
        tls.insecure |= text.ends_with("#insecure");
        let (scheme, rest) = text.trim_end_matches("#insecure").split_once(':').unwrap_or_default();
        let (is_unix, has_tls, rest) =
            match (scheme.to_ascii_lowercase().replace("valkey", "redis").as_str(), rest.strip_prefix("//")) {
                ("redis" | "tcp", Some(rest)) => (false, false, rest),
                ("rediss" | "tls" | "redis+tls" | "redis+ssl", Some(rest)) => (false, true, rest),
                ("unix" | "socket" | "redis+unix" | "redis+socket" | "redis-socket", after) => {
                    (true, false, after.unwrap_or(rest))
                }
                (other, _) if other.contains("sentinel") => {
                    return Err("its scheme is for Sentinels; name the primary itself".into());
                }
                _ => return Err("it begins with no known scheme".into()),
            };
        let (rest, query) = split_query(rest);
        // In `unix:///PATH` there is no login, and an `@` is part of the path.
        let (login, place) =
            rest.rsplit_once('@').filter(|_| !(is_unix && rest.starts_with('/'))).unwrap_or(("", rest));
        // As for `redis-cli`, a word without a colon is the password.
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let (location, database) = if is_unix { (socket_path(place)?, None) } else { host_and_database(place)? };
        let mut url = Self { location, user: decoded(user), password: decoded(password), database, has_tls, tls };
        for (parameter, number) in query.split('&').zip(1..).filter(|(parameter, _)| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            url.set(name, decoded(&value.replace('+', " ")))
                .map_err(|why| format!("parameter {number} of its query {why}"))?;
        }
        Ok(url)
    }

    fn set(&mut self, name: &str, value: Vec<u8>) -> Result<(), &'static str> {
        let text = String::from_utf8_lossy(&value).into_owned();
        let is_on = match text.to_ascii_lowercase().trim_start_matches("ssl.").trim_start_matches("cert_") {
            "true" | "yes" | "1" | "2" | "required" | "optional" | "full" => Ok(true),
            "false" | "no" | "0" | "none" => Ok(false),
            _ => Err("is neither true nor false"),
        };
        match name.to_ascii_lowercase().replace(['_', '-'], "").as_str() {
            "db" | "database" | "virtualhost" => {
                let database = text.parse().or(Err("is not the number of a database"))?;
                if *self.database.get_or_insert(database) != database {
                    return Err("names a second database");
                }
            }
            "user" | "username" => self.user = value,
            "pass" | "password" | "auth" => self.password = value,
            "ssl" | "tls" => self.has_tls |= is_on?,
            "sslcertreqs" | "verifypeer" => self.tls.insecure |= !is_on?,
            "skipverify" => self.tls.insecure |= is_on?,
            "sslcheckhostname" => self.tls.ignores_name = !is_on?,
            "sslcacerts" => _ = self.tls.cacert.get_or_insert(text.into()),
            "sslcertfile" => _ = self.tls.cert.get_or_insert(text.into()),
            "sslkeyfile" => _ = self.tls.key.get_or_insert(text.into()),
            name if TUNING.split(' ').any(|word| name.contains(word)) => {}
            // It may select other keys, as a prefix or a misspelt `db` would.
            _ => return Err("is unknown; leave it out"),
        }
        Ok(())
    }
}

/// Splits at the `?`. People leave a `?` unescaped in a password before the host, and an `@` in one in the query.
fn split_query(rest: &str) -> (&str, &str) {
    let begins_query = |after: &str| {
        after.split_once('@').is_none_or(|(before, _)| {
            let mut names = before.split('&').filter_map(|pair| Some(pair.split_once('=')?.0.to_ascii_lowercase()));
            names.any(|name| {
                ["pass", "pwd", "auth", "token", "user", "name", "ssl"].iter().any(|word| name.contains(word))
            })
        })
    };
    let mut splits = rest.match_indices('?').filter_map(|(at, _)| rest.get(..at).zip(rest.get(at + 1..)));
    splits.find(|(_, after)| begins_query(after)).unwrap_or((rest, ""))
}

fn decoded(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

fn socket_path(path: &str) -> Result<RedisLocation, &'static str> {
    match path.starts_with('/') {
        false => Err("the socket's path does not begin with /"),
        true if Path::new(path).exists() => Ok(RedisLocation::Unix(path.to_owned())),
        true => Ok(RedisLocation::Unix(percent_decode_str(path).decode_utf8_lossy().into_owned())),
    }
}

/// Parses `[HOST][:PORT][/DATABASE]`.
fn host_and_database(place: &str) -> Result<(RedisLocation, Option<u64>), &'static str> {
    let (authority, path) = place.split_once('/').unwrap_or((place, ""));
    if authority.contains([',', ';']) {
        return Err("it has a list in place of one host");
    }
    let (host, port) = authority.rsplit_once(':').filter(|_| !authority.ends_with(']')).unwrap_or((authority, ""));
    let is_host =
        |c: char| c.is_ascii_alphanumeric() || "-._".contains(c) || host.starts_with('[') && "[:]".contains(c);
    // Without both it is more likely made of unset variables than meant for this machine.
    if !host.chars().all(is_host) || host.is_empty() && port.is_empty() {
        return Err("its host is no name, IPv4 address or [IPv6 address]");
    }
    let port =
        if port.is_empty() { DEFAULT_PORT } else { port.parse().or(Err("its port is not a number up to 65535"))? };
    let database = Some(path.trim_end_matches('/')).filter(|path| !path.is_empty()).map(str::parse).transpose();
    let host = if host.is_empty() { "localhost" } else { host }.to_owned();
    Ok((RedisLocation::Tcp { host, port }, database.or(Err("its path is not the number of a database"))?))
}
