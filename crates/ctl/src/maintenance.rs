//! `compact` and `alarm`.

use metastore_client::time::Moment;
use metastore_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, CompactionRequest, alarm_request::AlarmAction,
};
use serde_json::json;

use crate::{
    args::View,
    client::{Client, Mode},
    error::Result,
    members::id_text,
    output::{Output, confirm, is_interactive},
    quantity::parse_count,
    scan::Span,
};

#[derive(Debug, Clone, clap::Args)]
pub struct Compact {
    /// Oldest revision that stays readable, or a time like 1h (ago).
    #[arg(value_parser = Moment::parse, required_unless_present = "keep")]
    revision: Option<Moment>,
    /// Keep this many revisions before the newest.
    #[arg(long, value_name = "N", value_parser = parse_count::<i64>, conflicts_with = "revision")]
    keep: Option<i64>,
    /// Do not ask.
    #[arg(short, long)]
    yes: bool,
}

impl Compact {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let all = Span::prefix(b"");
        let newest = client.revision(&all, View::default()).await?;
        let revision = match self.revision {
            Some(moment) => client.revision_of(moment, &all).await?,
            None => (newest - self.keep.unwrap_or(0)).max(1),
        };
        if !self.yes && is_interactive() {
            let cluster = client.endpoint();
            confirm(&format!(
                "Discard the history before revision {revision} of {newest} at {cluster}?"
            ))?;
            client.disconnect();
        }
        let request = CompactionRequest { revision, physical: false };
        match client.call(Mode::Write, "KV/Compact", request).await {
            Ok(()) => {}
            // An earlier compaction has done the work.
            Err(error) if error.says("has been compacted") => {}
            Err(error) => return Err(error),
        }
        let text = format!("the history before revision {revision} is compacted");
        out.report(&text, &json!({"revision": revision}))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, clap::Subcommand)]
pub enum Alarm {
    /// List the alarms, each after its member.
    #[command(visible_alias = "ls")]
    List,
    /// Disarm all alarms, and list them.
    Disarm,
}

impl Alarm {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        for raised in alarms(client).await? {
            let AlarmMember { member_id, alarm } = raised;
            if self == Self::Disarm {
                let action = AlarmAction::Deactivate.into();
                let request = AlarmRequest { action, member_id, alarm };
                let () = client.call(Mode::Write, "Maintenance/Alarm", request).await?;
            }
            let (member, alarm) = (id_text(member_id), alarm_name(&raised));
            out.report(&format!("{member} {alarm}"), &json!({"member": member, "alarm": alarm}))?;
        }
        Ok(())
    }
}

pub async fn alarms(client: &mut Client) -> Result<Vec<AlarmMember>> {
    let answer = client.call(Mode::Read, "Maintenance/Alarm", AlarmRequest::default()).await;
    answer.map(|answer: AlarmResponse| answer.alarms)
}

pub fn alarm_name(raised: &AlarmMember) -> String {
    raised.alarm().as_str_name().to_lowercase()
}
