//! The help of etcd's command line.

use super::flags::{self, Effect, Flag};

/// Width of a small terminal.
const COLUMNS: usize = 80;

const INTRODUCTION: &str = "\
Usage: etcd [flags]

metastore with the flags of etcd. Each flag can also be set by a variable:
ETCD_DATA_DIR for --data-dir.

Example:
  metastore etcd --name one --data-dir /var/lib/etcd

";

/// Returns the text of `--help`: a line for each flag, with its default.
pub(super) fn long() -> String {
    let mut text = INTRODUCTION.to_owned();
    for flag in listed() {
        let effect = match flag.effect {
            Effect::Used => "",
            Effect::Own => "  (see metastore --help)",
            Effect::Ignored => "  (no effect)",
            Effect::Refused(_) => "  (not supported)",
        };
        text += &format!("  --{} '{}'{effect}\n", flag.name, flag.default);
    }
    text
}

/// Returns the text of `-h`: the names of the flags that work as in etcd.
pub(super) fn short() -> String {
    let mut text = format!("{INTRODUCTION}Flags (--help lists all, with their defaults):\n");
    let mut line = String::from(" ");
    for flag in listed().filter(|flag| flag.effect == Effect::Used) {
        let word = format!(" --{}", flag.name);
        if line.len() + word.len() > COLUMNS {
            text += &format!("{line}\n");
            line.truncate(1);
        }
        line += &word;
    }
    format!("{text}{line}\n")
}

fn listed() -> impl Iterator<Item = &'static Flag> {
    flags::all().filter(|flag| flag.name != "h")
}
