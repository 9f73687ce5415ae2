//! Measures what TLS and users cost: the same loads on clusters with and without them, one right
//! after the other.

use std::{collections::BTreeMap, fmt};

use super::{
    MEMBERS, Options, Result,
    certificates::Certificates,
    cluster::{Cluster, Setup, Store},
    janitor,
    rows::{self, CONNECT, Load, OF_PROTECTION},
    table::median,
};

/// Kind of cluster that is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Plain,
    Tls,
    Users,
    EtcdTls,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Plain => "metastore",
            Self::Tls => "metastore with TLS",
            Self::Users => "metastore with users",
            Self::EtcdTls => "etcd with TLS",
        }
    }

    /// Returns the kinds to measure.
    fn wanted(options: &Options) -> Vec<Self> {
        let mut kinds = vec![Self::Plain];
        kinds.extend(options.tls.then_some(Self::Tls));
        kinds.extend(options.users.then_some(Self::Users));
        kinds.extend((options.tls && !options.alone).then_some(Self::EtcdTls));
        kinds
    }

    /// Returns whether a load runs on this kind.
    fn runs(self, load: &Load) -> bool {
        match self {
            Self::Tls => true,
            Self::EtcdTls => load.name == CONNECT.name,
            Self::Plain | Self::Users => load.name != CONNECT.name,
        }
    }

    fn start(self, options: &Options, certificates: &Certificates) -> Result<Cluster> {
        let (store, program) = match self {
            Self::EtcdTls => (Store::Etcd, &options.etcd),
            _ => (Store::Metastore, &options.metastore),
        };
        let certificates = matches!(self, Self::Tls | Self::EtcdTls).then(|| certificates.clone());
        let mut cluster = Cluster::start_with(
            store,
            program,
            MEMBERS,
            Setup { certificates, ..Setup::default() },
        )?;
        if self == Self::Users {
            cluster.enable_users()?;
        }
        Ok(cluster)
    }
}

/// Operations a second, by load and kind.
#[derive(Debug, Default)]
pub struct Costs(Vec<(&'static str, BTreeMap<Kind, Vec<f64>>)>);

impl Costs {
    fn add(&mut self, load: &'static str, kind: Kind, per_second: f64) {
        if !self.0.iter().any(|(name, _)| *name == load) {
            self.0.push((load, BTreeMap::new()));
        }
        if let Some((_, values)) = self.0.iter_mut().find(|(name, _)| *name == load) {
            values.entry(kind).or_default().push(per_second);
        }
    }
}

impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| load | members | a second | ratio |")?;
        write!(f, "|---|---|--:|--:|")?;
        for (load, kinds) in &self.0 {
            // Protected members are compared with plain ones, and connections with those to etcd.
            let base =
                [Kind::Plain, Kind::EtcdTls].into_iter().find(|kind| kinds.contains_key(kind));
            let per_second = |kind: Kind| kinds.get(&kind).and_then(|values| median(values));
            for kind in kinds.keys().copied() {
                let value = per_second(kind).unwrap_or_default();
                write!(f, "\n| {load} | {} | {value:.0} |", kind.name())?;
                match base.filter(|base| *base != kind).and_then(per_second) {
                    Some(base) => write!(f, " {:.2} |", value / base)?,
                    None => write!(f, "  |")?,
                }
            }
        }
        Ok(())
    }
}

/// Measures the kinds of clusters that the options name, in several rounds.
///
/// # Errors
/// When a cluster cannot be run.
pub fn compare(options: &Options) -> Result<Costs> {
    let dir = janitor::directory()?;
    let certificates = Certificates::make(&options.metastore, dir.path())?;
    let mut costs = Costs::default();
    for round in 1..=options.rounds {
        let mut clusters = Vec::new();
        for kind in Kind::wanted(options) {
            let cluster = kind.start(options, &certificates)?;
            rows::fill(&cluster, rows::key_space(options))?;
            cluster.suspend();
            clusters.push((kind, cluster));
        }
        for load in OF_PROTECTION.iter().chain([&CONNECT]) {
            // Alternates which cluster is measured first.
            clusters.reverse();
            for (kind, cluster) in clusters.iter().filter(|(kind, _)| kind.runs(load)) {
                cluster.resume()?;
                cluster.have_lead((round - 1) as usize % MEMBERS)?;
                let result = load.run(cluster, options)?;
                cluster.suspend();
                eprintln!("round {round}: {}, {}: {result}", load.name, kind.name());
                costs.add(load.name, *kind, result.report.figures.per_second);
            }
        }
        for (_, mut cluster) in clusters {
            cluster.resume()?;
            cluster.stop_all()?;
        }
    }
    Ok(costs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_ratios_to_plain_members_and_to_etcd() {
        let mut costs = Costs::default();
        for (load, kind, per_second) in [
            ("put", Kind::Plain, 100.0),
            ("put", Kind::Tls, 90.0),
            ("put", Kind::Users, 95.0),
            ("connect", Kind::Tls, 30.0),
            ("connect", Kind::EtcdTls, 10.0),
        ] {
            costs.add(load, kind, per_second);
        }
        let expected = "\
            | load | members | a second | ratio |\n\
            |---|---|--:|--:|\n\
            | put | metastore | 100 |  |\n\
            | put | metastore with TLS | 90 | 0.90 |\n\
            | put | metastore with users | 95 | 0.95 |\n\
            | connect | metastore with TLS | 30 | 3.00 |\n\
            | connect | etcd with TLS | 10 |  |";
        assert_eq!(costs.to_string(), expected);
    }
}
