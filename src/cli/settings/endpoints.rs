//! Chooses the variable that names the cluster, and warns about those that seem to but do not.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
};

use clap::Command;
use metastore_ctl::DEFAULT_ENDPOINT;

use super::value;

/// Variable of `--endpoints`.
pub const ENDPOINTS: &str = "METASTORE_ENDPOINTS";

/// Older spelling of [`ENDPOINTS`], which installed units and manifests for back-ups may set.
pub const ENDPOINT: &str = "METASTORE_ENDPOINT";

/// Returns the variable to read for a command without `--endpoints`. Adds a warning if the command
/// may ask another cluster than its user thinks.
pub fn variable(
    command: &Command,
    environment: &BTreeMap<OsString, OsString>,
    warnings: &mut Vec<String>,
) -> &'static str {
    let read = |name: &str| {
        let text = environment.get(OsStr::new(name))?.to_string_lossy();
        Some(value::trim(&text).to_owned()).filter(|text| !text.is_empty())
    };
    match (read(ENDPOINTS), read(ENDPOINT)) {
        // An upgrade must not turn a scheduled back-up to another cluster.
        (Some(list), Some(one)) if command.get_name() == "save" => {
            if !list.split(',').any(|url| url.trim() == one) {
                warnings.push(format!("{ENDPOINT} and {ENDPOINTS} differ; saving from {ENDPOINT}"));
            }
            ENDPOINT
        }
        (None, Some(_)) => ENDPOINT,
        (None, None) if read("ETCDCTL_ENDPOINTS").is_some() => {
            warnings.push(format!(
                "asking {DEFAULT_ENDPOINT}, because ETCDCTL_ENDPOINTS is not read; set {ENDPOINTS} \
                 or --endpoints"
            ));
            ENDPOINTS
        }
        _ => ENDPOINTS,
    }
}
