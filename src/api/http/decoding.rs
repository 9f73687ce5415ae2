//! Handles `GET /{key}?decode`: an object of Kubernetes as YAML.

use metastore_client::kubernetes::{Object, Secrets};

use super::{Api, options::Options, refusal::Refusal};
use crate::{
    api::reads::{AnswerMemory, NoRoom},
    proto::KeyRecord,
};

/// Takes the options `decode` and `show_secrets`. Returns `None` if the value is wanted as it is.
pub(super) fn wanted(options: &mut Options) -> Result<Option<Secrets>, Refusal> {
    if !options.flag("decode")? {
        return Ok(None);
    }
    Ok(Some(if options.flag("show_secrets")? { Secrets::Shown } else { Secrets::Masked }))
}

/// Replaces the value of a record with its YAML, and returns the memory for that.
pub(super) async fn decode(
    api: &Api,
    record: &mut KeyRecord,
    secrets: Secrets,
) -> Result<Option<AnswerMemory>, Refusal> {
    let stored = record.value.clone();
    let decoding = move || Ok(Object::decode(&stored, secrets).map(|object| object.to_yaml()));
    let yaml = api.read_aside(decoding).await?.ok_or_else(|| {
        let message = "the value is no object of Kubernetes, is encrypted, or has too many fields; \
            read it without ?decode";
        Refusal::bad_request("not_decodable", message)
    })?;
    record.value = yaml.into();
    let memory = api.reads().memory_after(None, record.value.len());
    memory.map_err(|NoRoom| Refusal::overloaded("the answer found no memory; retry"))
}
