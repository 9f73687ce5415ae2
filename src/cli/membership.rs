//! Options for a member's place in its cluster: healing, recovery and leadership.

use clap::{ArgAction, builder::BoolishValueParser};

use crate::{
    config::{
        ClusterEntry, Config, DEFAULT_REPLACEMENT_LIMIT, Healing, normalize_peer_url, parse_count,
    },
    error::Fatal,
    replica::DEFAULT_PRIORITY,
};

/// Options for a member's place in its cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct MembershipArgs {
    /// This member's peer URL. If --cluster does not list --id, the member joins the listed ones
    /// [default: its entry in --cluster].
    #[arg(long, env = "METASTORE_ADVERTISE_PEER_URL", hide_env = true, value_name = "URL")]
    #[arg(help_heading = "Identity")]
    pub advertise_peer_url: Option<String>,

    /// Join by itself as a new member, and under a new id if the data are lost, outdated or
    /// damaged. Give it to all members.
    #[arg(long, env = "METASTORE_AUTO_REPLACE", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_possible_values = true)]
    #[arg(value_parser = BoolishValueParser::new(), help_heading = "Identity")]
    pub auto_replace: bool,

    /// Maximum number of times that one member joins within an hour. Beyond it, the CORRUPT alarm
    /// is raised for that member.
    #[arg(long, env = "METASTORE_AUTO_REPLACE_LIMIT", hide_env = true, value_name = "N")]
    #[arg(default_value_t = DEFAULT_REPLACEMENT_LIMIT, value_parser = parse_count::<usize>)]
    #[arg(help_heading = "Identity")]
    pub auto_replace_limit: usize,

    /// Remove all other members, to recover from a lost majority. Use it for one start.
    #[arg(long, env = "METASTORE_FORCE_NEW_CLUSTER", hide_env = true, value_name = "BOOL")]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_possible_values = true)]
    #[arg(value_parser = BoolishValueParser::new(), help_heading = "Identity")]
    pub force_new_cluster: bool,

    /// The lead moves to the member with the highest number that keeps up; 0 = lead only if no other
    /// member can.
    #[arg(long, env = "METASTORE_LEADER_PRIORITY", hide_env = true, value_name = "N")]
    #[arg(default_value_t = DEFAULT_PRIORITY, value_parser = parse_count::<u16>)]
    #[arg(help_heading = "Identity")]
    pub leader_priority: u16,
}

impl MembershipArgs {
    /// Validates the options and adds them to a configuration.
    pub(super) fn apply_to(self, config: &mut Config) -> Result<(), Fatal> {
        if self.auto_replace_limit == 0 {
            let remedy = "use at least 1, or leave out --auto-replace";
            return Err(Fatal::new("--auto-replace-limit is 0", remedy));
        }
        if let Some(url) = &self.advertise_peer_url {
            add_own_entry(config, url)?;
        }
        config.force_new_cluster = self.force_new_cluster;
        config.leader_priority = self.leader_priority;
        let own = config.cluster.iter().filter(|entry| entry.id == config.id);
        let peer_urls = own.map(|entry| entry.url.clone()).collect();
        let healing = Healing { limit: self.auto_replace_limit, peer_urls, damage: None };
        config.healing = self.auto_replace.then_some(healing);
        Ok(())
    }
}

/// Adds this member to the listed ones, unless it is among them. It is no founder then.
fn add_own_entry(config: &mut Config, text: &str) -> Result<(), Fatal> {
    let url = normalize_peer_url(text).map_err(|reason| {
        let what =
            format!("--advertise-peer-url `{}` is no peer URL: {reason}", text.escape_debug());
        Fatal::new(what, "write http://host:port or https://host:port")
    })?;
    let own = ClusterEntry { id: config.id, url };
    match config.cluster.iter().find(|entry| entry.id == own.id || entry.url == own.url) {
        Some(listed) if *listed == own => {}
        Some(ClusterEntry { id, url }) => {
            return Err(Fatal::new(
                format!(
                    "--id and --advertise-peer-url say {}={}, but --cluster says {id}={url}",
                    own.id, own.url
                ),
                "give a new member an id and a URL that the list lacks",
            ));
        }
        None => {
            config.cluster.push(own);
            config.cluster.sort_by_key(|entry| entry.id);
            config.join = true;
        }
    }
    Ok(())
}
