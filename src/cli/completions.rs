//! `outrigger completions`: prints a shell completion script.

use clap::{Args, CommandFactory as _};
use clap_complete::{Shell, generate};

use super::failure::Failure;
use super::{CommandLine, output};

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  source <(outrigger completions bash)       for this shell
  outrigger completions bash > /etc/bash_completion.d/outrigger
  outrigger completions zsh > \"${fpath[1]}/_outrigger\"
  outrigger completions fish > ~/.config/fish/completions/outrigger.fish")]
pub(super) struct Completions {
    /// Which shell
    shell: Shell,
}

impl Completions {
    pub(super) fn run(&self) -> Result<(), Failure> {
        Ok(output::print(&script(self.shell))?)
    }
}

fn script(shell: Shell) -> String {
    let mut script = Vec::new();
    // Use the command as declared: the options that `super::command` adds exist only to be refused.
    generate(shell, &mut CommandLine::command(), "outrigger", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn every_script_has_the_commands_and_no_placeholder_options() {
        for shell in Shell::value_variants() {
            let script = script(*shell);
            assert!(script.contains("check-config") && script.contains("socket"), "{shell}");
            assert!(!script.contains("no-such-option"), "{shell}");
        }
    }
}
