//! Converts metrics from the OpenMetrics format to the Prometheus text format (version 0.0.4).
//!
//! The samples are the same in both formats; only the lines that describe a metric differ. The
//! Prometheus format has no `# UNIT` lines and no type `info`. There, the name of a counter
//! includes the suffix `_total` of its samples.

/// Content type of the text from [`from_open_metrics`].
pub const PLAIN_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Converts OpenMetrics text to the Prometheus text format.
pub fn from_open_metrics(encoded: &str) -> String {
    let mut plain = String::with_capacity(encoded.len());
    // `prometheus_client::encoding::text` writes the help of a metric right before its type. The
    // help is kept until then, because the type decides the name in both lines.
    let mut help = "";
    for line in encoded.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|described| described.split_once(' '))
        {
            let (ending, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            let lines = [
                ["# HELP ", name, ending, " ", help, "\n"],
                ["# TYPE ", name, ending, " ", kind, "\n"],
            ];
            plain.extend(lines.into_iter().flatten());
        } else if !line.starts_with('#') {
            plain.extend([line, "\n"]);
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{Metrics, NodeStatus};

    #[test]
    fn plain_text_differs_from_openmetrics_only_in_descriptions() {
        let open = "# HELP a_seconds Time.\n# TYPE a_seconds histogram\n# UNIT a_seconds seconds\n\
                    a_seconds_sum 0.5\na_seconds_bucket{le=\"+Inf\"} 1\n\
                    # HELP b Things.\n# TYPE b counter\nb_total{x=\"# TYPE\"} 7\n\
                    # HELP c What was built.\n# TYPE c info\nc_info{version=\"1\"} 1\n# EOF\n";
        assert_eq!(
            from_open_metrics(open),
            "# HELP a_seconds Time.\n# TYPE a_seconds histogram\n\
             a_seconds_sum 0.5\na_seconds_bucket{le=\"+Inf\"} 1\n\
             # HELP b_total Things.\n# TYPE b_total counter\nb_total{x=\"# TYPE\"} 7\n\
             # HELP c_info What was built.\n# TYPE c_info gauge\nc_info{version=\"1\"} 1\n"
        );
    }

    #[test]
    fn every_sample_follows_its_type_line() {
        let metrics = Metrics::new();
        metrics.observe_http("PUT", "/{key}", 204, std::time::Duration::from_millis(2));
        let plain = from_open_metrics(&metrics.encode(&NodeStatus::default(), &[]));
        let (mut name, mut kind, mut samples) = ("", "", 0);
        for line in plain.lines() {
            if let Some(described) = line.strip_prefix("# TYPE ") {
                (name, kind) = described.split_once(' ').expect("a name and a type");
                assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
            } else if !line.starts_with("# HELP ") {
                let sample = line.split(['{', ' ']).next().expect("a name");
                let ending = sample.strip_prefix(name).expect(line);
                let is_histogram = ["_sum", "_count", "_bucket"].contains(&ending);
                assert_eq!(is_histogram, kind == "histogram", "{line}");
                assert!(is_histogram || ending.is_empty(), "{line}");
                samples += 1;
            }
        }
        assert!(samples > 50, "only {samples} samples:\n{plain}");
    }
}
