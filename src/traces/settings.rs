//! The settings of tracing: where traces are sent, and how many requests are sampled. Pure.

use std::collections::BTreeMap;
use std::fmt;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;

pub(crate) const MILLION: u32 = 1_000_000;
/// The standard path for traces in OTLP, the OpenTelemetry protocol, over HTTP.
const TRACES_PATH: &str = "/v1/traces";
/// The limit on resource attributes, which every batch repeats.
const RESOURCE_BYTES_MAX: usize = 16 * 1024;

/// The settings of `[traces]`, if tracing is enabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TraceSettings {
    /// `None` if the only collector is named by an OpenTelemetry variable, and its value is unusable.
    pub(crate) collector: Option<CollectorUrl>,
    /// The headers for the collector. `None` if the OpenTelemetry variable that gives them is malformed.
    pub(crate) headers: Option<CollectorHeaders>,
    /// The file of the certificate authorities to trust, instead of the usual ones.
    pub(crate) authorities: Option<String>,
    pub(crate) service_name: String,
    /// Further attributes that describe this process to the collector.
    pub(crate) resource: BTreeMap<String, String>,
    /// How many of a million requests without a `traceparent` are traced.
    pub(crate) per_million: u32,
}

/// Reads `OTEL_RESOURCE_ATTRIBUTES`. As its specification has it, one malformed pair discards all.
pub(crate) fn resource_attributes(text: &str) -> Option<BTreeMap<String, String>> {
    let decode = |part: &str| Some(percent_decode_str(part.trim()).decode_utf8().ok()?.into_owned());
    let pair = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        decode(name).filter(|name| !name.is_empty()).zip(decode(value))
    };
    let pairs = (text.len() <= RESOURCE_BYTES_MAX).then(|| text.split(','))?;
    pairs.filter(|pair| !pair.trim().is_empty()).map(pair).collect()
}

/// The headers of each request to the collector. `Debug` hides the values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CollectorHeaders(pub(super) HeaderMap);

impl CollectorHeaders {
    /// Reads `OTEL_EXPORTER_OTLP_HEADERS`, which has the form of the resource's attributes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let header = |(name, value): (String, String)| {
            let mut value = HeaderValue::try_from(value).ok()?;
            value.set_sensitive(true);
            Some((HeaderName::try_from(name).ok()?, value))
        };
        resource_attributes(text)?.into_iter().map(header).collect::<Option<_>>().map(Self)
    }
}

/// Where spans are posted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CollectorUrl(String);

impl CollectorUrl {
    /// An `http://` or `https://` URL without user, password or query. The path defaults to `/v1/traces`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let url: Uri = text.parse().ok()?;
        let host = url.host().filter(|host| !host.is_empty())?;
        let scheme = url.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
        let port = match url.authority()?.as_str().strip_prefix(host)? {
            "" if scheme == "https" => 443,
            "" => 80,
            _ => url.port_u16().filter(|port| *port > 0)?,
        };
        let is_plain = url.query().is_none() && !text.contains('@');
        let path = if url.path() == "/" { TRACES_PATH } else { url.path() };
        is_plain.then(|| Self(format!("{scheme}://{host}:{port}{path}")))
    }

    /// The URL for traces, given the base URL that a collector has for traces, metrics and logs alike.
    pub(crate) fn from_base_url(base: &str) -> Option<Self> {
        Self::parse(&format!("{}{TRACES_PATH}", base.trim_end_matches('/')))
    }
}

impl fmt::Display for CollectorUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
