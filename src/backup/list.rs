//! Shows the spans of an archive.

use indicatif::HumanBytes;
use metastore_client::{Report, text::harmless, time};
use serde_json::json;

use super::Source;
use crate::{archive::Span, error::Fatal};

impl Source {
    /// Returns one report for each span that can be restored, oldest first.
    ///
    /// # Errors
    /// When there is none.
    pub fn list(&self) -> Result<Vec<Report>, Fatal> {
        let mut spans: Vec<_> = self.spans.iter().collect();
        spans.sort_by_key(|span| &span.id);
        let reports: Vec<_> = spans.into_iter().filter_map(report).collect();
        if reports.is_empty() { Err(self.nothing_to_restore()) } else { Ok(reports) }
    }

    /// Returns a line for each damaged or foreign object, and for each span without a base.
    pub fn warnings(&self) -> Vec<String> {
        let lines = self.spans.iter().flat_map(|span| {
            let foreign = |name| format!("the object {name} is foreign, and is left alone");
            let baseless =
                span.bases.is_empty().then(|| format!("the span {} has no base", span.id));
            span.faults.iter().cloned().chain(span.strangers.iter().map(foreign)).chain(baseless)
        });
        lines.map(|line| harmless(&line)).collect()
    }

    pub(super) fn nothing_to_restore(&self) -> Fatal {
        let remedy = match self.spans.is_empty() {
            true => "give the --backup-url of the members",
            false => "wait for the first base; `backup` in the leader's /-/status shows problems",
        };
        Fatal::new(format!("{} has no back-up that can be restored", self.url), remedy)
    }
}

fn report(span: &Span) -> Option<Report> {
    let (first, last) = span.range()?;
    let base_bytes: u64 = span.bases.last()?.files.iter().map(|file| file.size).sum();
    let cluster_id = span.cluster_id();
    let bases = span.bases.len();
    let text = format!(
        "{}  {} to {}  revisions {} to {}  cluster {cluster_id}  {bases} base{} of {}, {} of log",
        span.id,
        time::local(first.time_ms),
        time::local(last.time_ms),
        first.revision,
        last.revision,
        if bases == 1 { "" } else { "s" },
        HumanBytes(base_bytes),
        HumanBytes(span.log_bytes()),
    );
    let json = json!({
        "span": span.id, "bases": bases, "base_bytes": base_bytes, "log_bytes": span.log_bytes(),
        "first_time": time::utc(first.time_ms), "last_time": time::utc(last.time_ms),
        "first_revision": first.revision, "last_revision": last.revision,
    });
    Some(Report { text, json }.with_cluster_id(cluster_id))
}
