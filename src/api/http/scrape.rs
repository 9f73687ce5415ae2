//! Serves the metrics in the text format that the client prefers.

use std::{sync::Arc, time::Duration};

use axum::{
    http::{HeaderMap, header::ACCEPT},
    response::Response,
};
use tokio::time::timeout;

use super::{Api, operations::text};
use crate::{
    api::etcd::{ETCD_VERSION, cluster_version},
    metrics::{self, DatabaseSample, EtcdSample, Sample},
    proto::etcdserverpb::RangeRequest,
    storage::DiskSpace,
};

/// Time that a scrape waits for the keys to be counted. The count goes on afterwards.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

const OPEN_METRICS: &str = "application/openmetrics-text";
const PLAIN_TEXT: &str = "text/plain";

/// Text format of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    OpenMetrics,
    /// Prometheus' own text format.
    PlainText,
}

impl Form {
    /// Returns the format that a client prefers, or `usual` if it names neither.
    fn preferred(headers: &HeaderMap, usual: Self) -> Self {
        let (open, plain) = (weight(headers, OPEN_METRICS), weight(headers, PLAIN_TEXT));
        if open <= 0.0 && plain <= 0.0 {
            usual
        } else if open >= plain {
            Self::OpenMetrics
        } else {
            Self::PlainText
        }
    }
}

/// Returns the weight that a client gives a media type (RFC 9110, section 12.5.1), or 0 if it
/// doesn't name the type.
fn weight(headers: &HeaderMap, media_type: &str) -> f32 {
    let lines = headers.get_all(ACCEPT).iter().filter_map(|line| line.to_str().ok());
    let weights = lines.flat_map(|line| line.split(',')).filter_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let is_named = parts.next()?.eq_ignore_ascii_case(media_type);
        let weight = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
        is_named.then(|| weight.map_or(1.0, |weight| weight.parse().unwrap_or(0.0)))
    });
    weights.fold(0.0, f32::max)
}

/// Answers with the metrics under metastore's names.
pub(super) fn answer(api: &Api, headers: &HeaderMap, usual: Form) -> Response {
    respond(api.metrics.scrape(&sample(api), None), headers, usual)
}

/// Answers with the metrics under metastore's names and under etcd's.
pub(super) async fn answer_as_etcd(api: &Api, headers: &HeaderMap) -> Response {
    key_count(api).await;
    let view = api.handle.examine().ok();
    let etcd = EtcdSample {
        server_version: ETCD_VERSION.to_owned(),
        cluster_version: cluster_version(&api.handle.members()).to_owned(),
        compacted: view.and_then(|view| view.compacted().map_err(|fatal| api.fail(fatal)).ok()),
        used_bytes: api.handle.state_used_bytes().await,
    };
    respond(api.metrics.scrape(&sample(api), Some(&etcd)), headers, Form::PlainText)
}

/// Returns the number of keys, unless their first count takes long.
pub(super) async fn key_count(api: &Api) -> Option<u64> {
    if api.metrics.keys.get().is_none() {
        let _in_time = timeout(COUNT_TIMEOUT, tokio::spawn(count_keys(api.clone()))).await;
    }
    api.metrics.keys.get()
}

/// Counts the keys. If that fails, as after a compaction meanwhile, the next scrape tries again.
async fn count_keys(api: Api) {
    let Ok(_turn) = Arc::clone(&api.counting).try_acquire_owned() else { return };
    let at = api.metrics.keys.tally();
    let Ok(view) = api.handle.examine() else { return };
    let everything = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision: at.revision.cast_signed(),
        count_only: true,
        ..RangeRequest::default()
    };
    if let Ok(Ok(found)) = api.read_aside(move || view.range(&everything, u64::MAX)).await {
        api.metrics.keys.counted(at, found.count);
    }
}

fn respond(encoded: String, headers: &HeaderMap, usual: Form) -> Response {
    match Form::preferred(headers, usual) {
        Form::OpenMetrics => text(metrics::CONTENT_TYPE, encoded),
        Form::PlainText => text(metrics::PLAIN_TEXT, metrics::from_open_metrics(&encoded)),
    }
}

fn sample(api: &Api) -> Sample {
    let databases: Vec<_> = api
        .handle
        .storage_metrics()
        .into_iter()
        .map(|(name, rocks)| DatabaseSample {
            name,
            sst_bytes: rocks.sst_bytes,
            wal_bytes: rocks.wal_bytes,
            memtable_bytes: rocks.memtable_bytes,
            block_cache_bytes: rocks.block_cache_bytes,
            pending_compaction_bytes: rocks.pending_compaction_bytes,
            immutable_memtables: rocks.immutable_memtables,
            write_stopped: rocks.write_stopped,
            background_errors: rocks.background_errors,
        })
        .collect();
    let alarms = api.handle.alarms();
    let disk_bytes = DiskSpace::of(api.handle.scratch_dir()).map(|disk| (disk.free, disk.total));
    Sample {
        node: api.handle.status(),
        databases,
        peers: api.handle.peer_traffic(),
        alarms: alarms.alarms.iter().map(|it| (it.member_id, it.alarm().as_str_name())).collect(),
        store_bytes: api.handle.state_size_bytes().ok(),
        quota_bytes: Some(api.quota_bytes).filter(|&quota| quota > 0),
        disk_bytes,
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn the_accept_header_selects_the_metrics_format() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,\
                          application/openmetrics-text;version=0.0.1;q=0.4,\
                          text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
        for (accept, expected) in [
            (None, None),
            (Some("*/*"), None),
            (Some("text/html"), None),
            (Some("application/openmetrics-text;q=0"), None),
            (Some(prometheus), Some(Form::OpenMetrics)),
            (Some("Application/OpenMetrics-Text"), Some(Form::OpenMetrics)),
            (Some("text/plain"), Some(Form::PlainText)),
            (Some("text/plain;version=0.0.4, */*"), Some(Form::PlainText)),
            (Some("application/openmetrics-text; q=0.1, text/plain"), Some(Form::PlainText)),
        ] {
            let value = |text| HeaderValue::from_static(text);
            let headers = accept.into_iter().map(|text| (ACCEPT, value(text))).collect();
            for usual in [Form::OpenMetrics, Form::PlainText] {
                let preferred = Form::preferred(&headers, usual);
                assert_eq!(preferred, expected.unwrap_or(usual), "{accept:?}");
            }
        }
    }
}
