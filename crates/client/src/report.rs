//! Result of a command, for people and for programs.

use serde_json::Value;

/// Format of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Lines of text, for people.
    #[value(aliases = ["simple", "table"])]
    Text,
    /// One JSON object a line.
    Json,
}

/// Final message of a command, in both formats.
#[derive(Debug, Clone)]
pub struct Report {
    /// Lines of text, without the last line end.
    pub text: String,
    /// Object with the same facts.
    pub json: Value,
}

impl Report {
    /// Adds a cluster's id to the object. It is also given as text, because JavaScript and jq 1.6
    /// round numbers beyond 2^53.
    #[must_use]
    pub fn with_cluster_id(mut self, id: u64) -> Self {
        self.json["cluster_id"] = id.into();
        self.json["cluster_id_text"] = id.to_string().into();
        self
    }

    /// Returns the message in a format.
    pub fn render(self, format: Format) -> String {
        match format {
            Format::Text => self.text,
            Format::Json => self.json.to_string(),
        }
    }
}
