//! Where traces go, and how many. Pure.

use std::fmt;

use hyper::Uri;

pub(crate) const MILLION: u32 = 1_000_000;
/// Where OTLP/HTTP has traces.
const TRACES_PATH: &str = "/v1/traces";

/// `[traces]`, where that is switched on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TraceSettings {
    /// None where only a variable of OpenTelemetry names one, and that cannot be used.
    pub(crate) collector: Option<CollectorUrl>,
    pub(crate) service_name: String,
    /// How many of a million requests without a `traceparent` are traced.
    pub(crate) per_million: u32,
}

/// Where spans are posted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CollectorUrl {
    /// `host:port`.
    pub(super) address: String,
    pub(super) path: String,
}

impl CollectorUrl {
    /// An `http://` URL without user, password or query. Without a path it means the usual one.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let url: Uri = text.parse().ok()?;
        let host = url.host().filter(|host| !host.is_empty())?;
        let port = match url.authority()?.as_str().strip_prefix(host)? {
            "" => 80,
            _ => url.port_u16().filter(|port| *port > 0)?,
        };
        let is_plain = url.scheme_str() == Some("http") && url.query().is_none() && !text.contains('@');
        let path = if url.path() == "/" { TRACES_PATH } else { url.path() };
        is_plain.then(|| Self { address: format!("{host}:{port}"), path: path.to_owned() })
    }

    /// Of the URL that a collector has for all kinds of signals.
    pub(crate) fn below(base: &str) -> Option<Self> {
        Self::parse(&format!("{}{TRACES_PATH}", base.trim_end_matches('/')))
    }
}

impl fmt::Display for CollectorUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}{}", self.address, self.path)
    }
}
