//! Sets up logging to standard error, as text or JSON.

use std::io::IsTerminal as _;

use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use super::failure::Failure;
use super::stderr;

#[derive(Debug, Args)]
#[command(next_help_heading = "Logging")]
pub(super) struct Options {
    /// The format of log lines on standard error; json is one object per line
    #[arg(long, global = true, value_enum, default_value_t = LogFormat::Text, value_name = "FORMAT")]
    log_format: LogFormat,
    /// error, warn, info, debug, trace, or directives as in warn,outrigger::transport=debug
    /// [default: info for serve, warn otherwise]
    #[arg(long, global = true, value_name = "LEVEL", env = "OUTRIGGER_LOG", hide_env_values = true)]
    log_level: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl Options {
    /// Starts logging, at the level `default` unless another was requested.
    pub(super) fn install(&self, default: &str) -> Result<(), Failure> {
        let level = self.log_level.as_deref().unwrap_or(default);
        let wrong = |why: &dyn std::fmt::Display| {
            Failure::Usage(format!(
                "--log-level (OUTRIGGER_LOG): got {level:?}, want error, warn, info, debug, trace or directives: {why}"
            ))
        };
        if let Some(word) = unknown_level(level) {
            return Err(wrong(&format!("{word:?} is not a level")));
        }
        let filter = EnvFilter::try_new(directives(level)).map_err(|error| wrong(&error))?;
        let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| stderr::Lines);
        // Complaining on standard error that standard error is closed would end the process.
        let builder = builder.log_internal_errors(false);
        let installed = match self.log_format {
            LogFormat::Text => builder.with_ansi(std::io::stderr().is_terminal()).with_target(false).try_init(),
            LogFormat::Json => builder.json().flatten_event(true).try_init(),
        };
        installed.map_err(Failure::other)
    }

    /// The same options for a child process.
    pub(super) fn as_flags(&self) -> Vec<String> {
        let format = if matches!(self.log_format, LogFormat::Json) { "json" } else { "text" };
        let mut flags = vec!["--log-format".to_owned(), format.to_owned()];
        if let Some(level) = &self.log_level {
            flags.extend(["--log-level".to_owned(), level.clone()]);
        }
        flags
    }
}

/// Finds a bare word that is not a valid level. The filter would take it for a target's name, and silence everything else.
fn unknown_level(directives: &str) -> Option<&str> {
    let words = directives.split(',').map(str::trim);
    words.into_iter().find(|word| {
        let is_bare = !word.is_empty() && !word.contains(['=', ':', '[']);
        is_bare && word.parse::<LevelFilter>().is_err()
    })
}

/// A bare level applies to this program. Its dependencies log only warnings and errors, and Raft would warn of each call to a voter that is down.
fn directives(level: &str) -> String {
    match level.to_ascii_lowercase().as_str() {
        "warn" | "info" | "debug" | "trace" => format!("warn,openraft=error,outrigger={level}"),
        _ => level.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_level_in_either_case_applies_only_to_this_program() {
        assert_eq!(directives("debug"), "warn,openraft=error,outrigger=debug");
        assert_eq!(directives("DEBUG"), "warn,openraft=error,outrigger=DEBUG");
    }

    #[test]
    fn a_misspelt_level_is_not_taken_for_a_target() {
        for good in ["info", "WARN", "off", "warn,outrigger::transport=debug", "outrigger=trace", "outrigger::api", ""]
        {
            assert_eq!(unknown_level(good), None, "{good}");
        }
        assert_eq!(unknown_level("verbose"), Some("verbose"));
        assert_eq!(unknown_level("warn, inof"), Some("inof"));
    }
}
