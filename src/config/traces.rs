//! Parses `[traces]`, and the OpenTelemetry environment variables that can replace its keys.
//!
//! Operators inject such variables into every container of a pod. So the variables never enable tracing, and never make a start fail.

use super::ConfigError;
use super::layers::{Environment, Layers};
use crate::traces::{CollectorHeaders, CollectorUrl, MILLION, TraceSettings, resource_attributes};

const SERVICE_NAME_BYTES_MAX: usize = 255;

/// The settings for tracing, or `None` if it is off. A key overrides the variables. `want` is what an error says that a key expects.
pub(super) fn settings(layers: &Layers, environment: &Environment) -> Result<Option<TraceSettings>, ConfigError> {
    let want = "the http:// or https:// URL of an OTLP/HTTP collector, as in \"http://localhost:4318\"";
    let named = layers.optional("traces.endpoint", want, CollectorUrl::parse)?;
    // The variable for traces is a complete URL. The general one is a base URL, to which `from_base_url` appends `/v1/traces`.
    let collector = named.or_else(|| match environment.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
        Some(url) => CollectorUrl::parse(url),
        None => CollectorUrl::from_base_url(
            environment.get("OTEL_EXPORTER_OTLP_ENDPOINT").unwrap_or("http://localhost:4318"),
        ),
    });
    // A variable for traces alone overrides the general one.
    let of_exporter = |name: &str| {
        ["TRACES_", ""].into_iter().find_map(|signal| environment.get(&format!("OTEL_EXPORTER_OTLP_{signal}{name}")))
    };
    let headers = CollectorHeaders::parse(of_exporter("HEADERS").unwrap_or_default());
    let authorities = of_exporter("CERTIFICATE").map(str::to_owned);

    // The default service name is `OTEL_SERVICE_NAME`, or else the resource attribute `service.name`, or else "outrigger".
    let fits = |name: &&str| (1..=SERVICE_NAME_BYTES_MAX).contains(&name.len());
    let mut resource = environment.get("OTEL_RESOURCE_ATTRIBUTES").and_then(resource_attributes).unwrap_or_default();
    let of_resource = resource.remove("service.name");
    let default_name = [environment.get("OTEL_SERVICE_NAME"), of_resource.as_deref()]
        .into_iter()
        .flatten()
        .find(fits)
        .unwrap_or("outrigger");
    let want = format!("1 to {SERVICE_NAME_BYTES_MAX} bytes");
    let service_name =
        layers.parsed("traces.service_name", default_name, &want, |name| fits(&name).then(|| name.to_owned()))?;

    let want = "a number from 0 to 1, as in 0.01";
    let ratio = layers.scalar("traces.ratio", 0.01_f64, want)?;
    if !(0.0..=1.0).contains(&ratio) {
        return Err(layers.invalid_value("traces.ratio", want));
    }
    let per_million = (ratio * f64::from(MILLION)).round() as u32;
    Ok(layers.boolean("traces.enabled")?.then_some(TraceSettings {
        collector,
        headers,
        authorities,
        service_name,
        resource,
        per_million,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Overrides, Setup};

    const ON: (&str, &str) = ("OUTRIGGER__TRACES__ENABLED", "true");
    const BASE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

    fn load(variables: &[(&str, &str)]) -> Result<Setup, ConfigError> {
        Setup::load(None, &variables.iter().copied().collect(), Overrides::default())
    }

    fn collector(variables: &[(&str, &str)]) -> Option<String> {
        load(variables).unwrap().traces.unwrap().collector.map(|url| url.to_string())
    }

    #[test]
    fn otel_variables_neither_enable_tracing_nor_fail_the_start() {
        assert_eq!(load(&[(BASE, "http://otel:4318"), ("OTEL_TRACES_EXPORTER", "otlp")]).unwrap().traces, None);
        // An unusable URL leaves tracing without a collector, and a name that is too long is ignored. Neither is an error.
        for unusable in ["grpc://otel", "otel:4317", "http://me:secret@otel", "http://otel:99999", "\u{fffd}"] {
            assert_eq!(collector(&[ON, (BASE, unusable), ("OTEL_SERVICE_NAME", &"n".repeat(999))]), None, "{unusable}");
        }
    }

    #[test]
    fn the_endpoint_key_overrides_the_traces_variable_and_that_the_general_one() {
        let (base, own) = ((BASE, "http://a/otlp/"), ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://[::1]:1/spans"));
        assert_eq!(collector(&[ON, (BASE, "")]).unwrap(), "http://localhost:4318/v1/traces");
        assert_eq!(collector(&[ON, base]).unwrap(), "http://a:80/otlp/v1/traces");
        assert_eq!(collector(&[ON, base, own]).unwrap(), "http://[::1]:1/spans");
        let key = ("OUTRIGGER__TRACES__ENDPOINT", "http://c:4318");
        assert_eq!(collector(&[ON, base, own, key]).unwrap(), "http://c:4318/v1/traces");
    }

    #[test]
    fn resource_attributes_are_decoded_and_are_the_fallback_for_the_service_name() {
        let read = |text, name| {
            load(&[ON, ("OTEL_RESOURCE_ATTRIBUTES", text), ("OTEL_SERVICE_NAME", name)]).unwrap().traces.unwrap()
        };
        let traces = read("service.name=shop, team = a%2Cb,", "");
        assert_eq!((&*traces.service_name, traces.resource), ("shop", [("team".into(), "a,b".into())].into()));
        assert_eq!(read("service.name=shop", "cart").service_name, "cart");
        assert!(["a=1,b", "a=%ff", "=1"].into_iter().all(|malformed| read(malformed, "").resource.is_empty()));
    }

    #[test]
    fn wrong_keys_are_refused_and_right_ones_read_back() {
        for (name, value) in [("ENDPOINT", "grpc://a"), ("RATIO", "1.5"), ("RATIO", "NaN"), ("ENABLED", "yes")] {
            let refusal = load(&[(&format!("OUTRIGGER__TRACES__{name}"), value)]).unwrap_err().to_string();
            assert!(refusal.contains(&format!("traces.{}: got \"{value}\"", name.to_lowercase())), "{refusal}");
        }
        // Valid settings survive being written to a file and loaded again.
        let setup = load(&[ON, ("OUTRIGGER__TRACES__RATIO", "0.000123"), ("OTEL_SERVICE_NAME", "shop")]).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, setup.to_toml()).unwrap();
        assert_eq!(Setup::load(Some(file.path()), &Environment::default(), Overrides::default()).unwrap(), setup);
    }
}
