//! etcd's start-up rules: finds this member's id and its cluster, in its data or in its flags.

mod initial;
mod joining;

use std::path::Path;

use super::given::Given;
use crate::{
    cli::stored_member::open_restored,
    config::{ClusterEntry, Config, EtcdMember, is_unspecified, member_urls, split_url, url_like},
    error::Fatal,
    node::{MemberDir, check_no_restore, main_address, replacement, stored_member_id},
    proto::Members,
    snapshot::EtcdDir,
};

use initial::Initial;

/// Flag with this member's peer URLs.
const PEER_URLS: &str = "initial-advertise-peer-urls";

/// Adds the member's identity to a configuration. Brings its data into `member`, converts a
/// directory that etcdutl has restored, and asks the running cluster if the member joins one.
pub(super) fn identify(given: &mut Given, config: &mut Config) -> Result<(), Fatal> {
    let dir = MemberDir::new(&config.data_dir)?;
    let mut own = settings(given, &dir.data())?;
    if !dir.has_own_data() {
        dir.check_visible()?;
    }
    if dir.has_etcd_data() {
        let wal_dir = given.get("wal-dir").filter(|dir| !dir.is_empty());
        let kept = open_restored(&config.data_dir, wal_dir)?.convert()?;
        let text = format!("converted the restored data; {} can be deleted", kept.display());
        given.warnings.push(text);
    }
    if dir.settle()? {
        given.warnings.push(format!("moved the data of this member to {}", own.dir.display()));
    }
    if dir.has_lost_stand_in() {
        given.warnings.push(format!(
            "member/wal was deleted, but the data are still in {}; deleting `member` wipes a member",
            own.dir.display()
        ));
    }
    config.cluster.clear();
    // Only a first start refuses a value that cannot be used, as in etcd.
    let in_flag = given.get(PEER_URLS).and_then(|urls| member_urls(&split(urls)).ok());
    config.addresses.advertised_peer_urls = in_flag.unwrap_or_default();
    if let Some(healing) = &mut config.healing {
        healing.peer_urls = checked(PEER_URLS, &advertised(given, PEER_URLS, "listen-peer-urls"))?;
    }
    // Before the id is read, because it leaves with the data.
    let assigned =
        replacement::unless_damaged(config, replacement::finish_setting_aside(&own.dir))?;
    match replacement::unless_damaged(config, stored_member_id(&own.dir))? {
        Some(id) => {
            dir.check_no_namesake(id)?;
            config.id = id;
            if dir.takes_url_from_flags() && given.get(PEER_URLS).is_some() {
                let urls = checked(PEER_URLS, &split(given.value(PEER_URLS)))?;
                config.cluster.extend(urls.into_iter().take(1).map(|url| ClusterEntry { id, url }));
            }
        }
        // The flags are those of a former member, and `resume` puts the new id in their place.
        None if assigned.is_some() => {}
        None => own.founders = first_start(given, config)?,
    }
    if own.founders.is_some() {
        dir.check_founding()?;
        check_no_etcd_log(given, config)?;
    }
    // Only now, because installers take `member` as the sign that a member has found its cluster.
    dir.keep_etcd_out()?;
    config.advertise_client_url = own.client_urls.first().cloned().unwrap_or_default();
    config.etcd_member = Some(own);
    replacement::resume(config).map(drop)
}

/// Refuses a founding if `--wal-dir` shows that the member has had data: their import was skipped, or
/// their disk is not mounted. The log outlasts an import, so it must not keep a member from healing.
fn check_no_etcd_log(given: &Given, config: &Config) -> Result<(), Fatal> {
    let wal_dir = given.value("wal-dir");
    if config.healing.is_some() || !EtcdDir::may_have_log(Path::new(wal_dir)) {
        return Ok(());
    }
    let data_dir = config.data_dir.display();
    Err(Fatal::new(
        format!(
            "--wal-dir {wal_dir} holds the log of an etcd or cannot be read, and {data_dir} has no data"
        ),
        "mount the disk, or run `metastore snapshot import` if the cluster is still etcd's; if this \
         member was wiped after that, remove it and add it again; to found an empty cluster, leave \
         out --wal-dir",
    ))
}

fn settings(given: &mut Given, dir: &Path) -> Result<EtcdMember, Fatal> {
    Ok(EtcdMember {
        name: given.value("name").to_owned(),
        client_urls: client_urls(given)?,
        dir: dir.to_owned(),
        founders: None,
        strict_reconfig_check: given.is_on("strict-reconfig-check"),
        max_learners: given.number("max-learners").try_into().unwrap_or(usize::MAX),
    })
}

/// Returns the advertised client URLs. etcd takes any text for a host, such as a variable that
/// nothing has expanded. Such URLs are left out, and if none remains, the listeners' stand in.
fn client_urls(given: &mut Given) -> Result<Vec<String>, Fatal> {
    let flag = "advertise-client-urls";
    let mut urls = advertised(given, flag, "listen-client-urls");
    urls.retain(|url| {
        let checked = checked(flag, std::slice::from_ref(url));
        checked.map_err(|fatal| given.warnings.push(format!("{}; left out", fatal.what))).is_ok()
    });
    if urls.is_empty() {
        urls = split(given.value("listen-client-urls"));
    }
    checked(flag, &urls)
}

/// Reads the flags that only a first start needs. Returns the founders of a new cluster.
fn first_start(given: &Given, config: &mut Config) -> Result<Option<Members>, Fatal> {
    check_no_restore(&config.data_dir)?;
    given.refuse_discovery()?;
    let own_urls = advertised(given, PEER_URLS, "listen-peer-urls");
    let initial = Initial::parse(
        given.value("name"),
        &own_urls,
        given.value("initial-cluster"),
        given.value("initial-cluster-token"),
    )?;
    config.join = match given.value("initial-cluster-state") {
        "new" => false,
        "existing" => true,
        other => {
            let what = format!("--initial-cluster-state `{}` is unknown", other.escape_debug());
            return Err(Fatal::new(what, "write new or existing"));
        }
    };
    // A member that heals itself gets its id when it is admitted.
    let needs_id = config.join && config.healing.is_none();
    let Initial { own, members } =
        if needs_id { joining::find(&initial, config)? } else { initial };
    config.id = own.id;
    for member in &members.members {
        let entries = member.peer_urls().into_iter().map(|url| ClusterEntry { id: member.id, url });
        config.cluster.extend(entries);
    }
    Ok((!config.join).then_some(members))
}

/// Returns the URLs in a flag. Without the flag, a listener on all addresses is advertised with the
/// machine's main address.
fn advertised(given: &Given, flag: &str, listen_flag: &str) -> Vec<String> {
    let listeners = member_urls(&split(given.value(listen_flag))).unwrap_or_default();
    if given.get(flag).is_none()
        && let Some(listener) = listeners.first()
        && let (host, Some(port)) = split_url(listener)
        && is_unspecified(host)
        && let Some(address) = main_address(host.contains(':'))
    {
        return vec![url_like(listener, &address.to_string(), port)];
    }
    split(given.value(flag))
}

fn split(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

fn checked(flag: &str, urls: &[String]) -> Result<Vec<String>, Fatal> {
    member_urls(urls).map_err(|reason| {
        let what = format!("--{flag} cannot be used: {reason}");
        Fatal::new(what, "write http://host:port or https://host:port")
    })
}
