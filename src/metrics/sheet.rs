//! Metrics that are put together for one scrape.

use std::fmt::{self, Debug};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::{Metric, Registry},
};

/// Names and values of the labels of one time series.
pub(super) type Labels = Vec<(&'static str, String)>;

/// Metrics of one scrape. The name of a counter is given without `_total`.
#[derive(Debug, Default)]
pub(super) struct Sheet(pub(super) Registry);

impl Sheet {
    pub(super) fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    /// Adds a gauge, unless its value is unknown.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Into<Option<u64>>) {
        if let Some(value) = value.into() {
            self.add(name, help, ConstGauge::new(value));
        }
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, ConstCounter::new(value));
    }

    /// Adds a metric with labels, unless it has no time series.
    pub(super) fn series<M: Metric>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, M)>,
    ) {
        let series: Vec<_> = series.into_iter().collect();
        if let Some(kind) = series.first().map(|(_, metric)| metric.metric_type()) {
            self.add(name, help, Series { kind, series });
        }
    }
}

/// Existing metrics under labels. The library's `Family` only has metrics that it created itself.
#[derive(Debug)]
struct Series<M> {
    kind: MetricType,
    series: Vec<(Labels, M)>,
}

impl<M: EncodeMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        for (labels, metric) in &self.series {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}
