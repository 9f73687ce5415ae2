//! Handles GET, HEAD, PUT and DELETE of keys, and DELETE of prefixes.

use axum::{
    body::Body,
    http::{
        HeaderName, HeaderValue, StatusCode,
        header::{CONTENT_RANGE, CONTENT_TYPE, ETAG},
        request::Parts,
    },
    response::Response,
};
use bytes::Bytes;
use serde::Serialize;

use super::{
    Api,
    conditions::{Conditions, Verdict},
    decoding, habits, keeping, leases, listing,
    options::{Consistency, Options},
    refusal::{Refusal, etag, json},
    response::{REVISION, bodiless},
    times, watching,
};
use crate::{
    api::{
        reads::{AnswerMemory, NoRoom, ReadThread},
        stamps,
    },
    machine::View,
    proto::{
        Delete, KeyRecord, Outcome, Put, Refused,
        command::Op,
        etcdserverpb::{DeleteRangeRequest, RangeRequest},
        mvccpb::KeyValue,
        outcome::Result as Is,
        prefix_range,
    },
    storage::rocks::RocksEngine,
};

/// Revision at which the key was created.
const CREATE_REVISION: HeaderName = HeaderName::from_static("x-metastore-create-revision");
/// Revision of the key's last change.
const MOD_REVISION: HeaderName = HeaderName::from_static("x-metastore-mod-revision");
/// Number of writes to the key since it was created.
const VERSION: HeaderName = HeaderName::from_static("x-metastore-version");

/// Id of the lease that the key is attached to.
const LEASE: HeaderName = HeaderName::from_static("x-metastore-lease");
/// Granted time to live of the lease, in seconds.
const TTL: HeaderName = HeaderName::from_static("x-metastore-ttl");

/// Maximum number of random lease ids to try, in case an id is already taken.
const GRANT_TRIES: usize = 3;

/// Answers GET and HEAD. For HEAD, only the length of the body is sent.
pub(super) async fn get(api: &Api, key: Bytes, head: &Parts) -> Result<Response, Refusal> {
    let mut options = Options::parse(head.uri.query())?;
    if options.flag("list")? {
        return listing::answer(api, key, options, head).await;
    }
    if options.flag("watch")? {
        return watching::answer(api, key, options, head).await;
    }
    if key.is_empty() {
        return Err(Refusal::empty_key());
    }
    let consistency = options.consistency()?;
    let past = options.past("at")?;
    let decoded = decoding::wanted(&mut options)?;
    options.finish(
        "GET accepts consistency=stale, consistency=linearizable, revision, at, decode and with it \
         show_secrets; list and watch accept more",
    )?;
    let conditions = Conditions::parse(&head.headers)?;
    let view = match consistency {
        Consistency::Linearizable => api.handle.read_keys().await?,
        Consistency::Stale => api.handle.read_stale().await?,
    };
    let reading = api.may_read(&view, &key, b"")?;
    let revision = times::resolve(api, &view, past).await?;
    let (record, mut memory) = read(api, &view, &key, revision).await?;
    reading.confirm(view.auth())?;
    // A response that is a 404 without conditions is a 404 with them.
    let mut record = record.ok_or_else(|| match revision {
        None => habits::missing(api, head),
        Some(revision) => Refusal::not_found(
            "key_not_found",
            format!("there was no such key at revision {revision}"),
        ),
    })?;
    if let Some(secrets) = decoded {
        memory = Box::pin(decoding::decode(api, &mut record, secrets)).await?;
    }
    let changed = record.mod_revision;
    let mut response = match conditions.for_read(changed) {
        // A large value occupies memory until its client has received it.
        Verdict::Proceed => keeping(value(record), memory),
        Verdict::NotModified => not_modified(&record),
        Verdict::Failed => return Err(Refusal::precondition_failed(changed)),
    };
    let stamp = async { stamps::read(view.stamps()?, vec![changed]).await };
    if let Some(stamp) = stamp.await.map_err(|fatal| api.fail(fatal))?.first() {
        times::add_headers(response.headers_mut(), stamp);
    }
    Ok(response)
}

/// Returns the value of a key, and the memory for it. If there is too little, waits for it and reads
/// again, so that no value is kept meanwhile.
async fn read(
    api: &Api,
    view: &View<RocksEngine>,
    key: &Bytes,
    revision: Option<i64>,
) -> Result<(Option<KeyRecord>, Option<AnswerMemory>), Refusal> {
    let (record, memory) = match revision {
        None => newest(api, view.clone(), key.clone()).await?,
        Some(revision) => (past(api, view, key, revision).await?, None),
    };
    let bytes = record.as_ref().map_or(0, |record| record.value.len());
    match api.reads().memory_after(memory, bytes) {
        Ok(memory) => return Ok((record, memory)),
        Err(NoRoom) => drop(record),
    }
    let memory = Some(api.reads().memory_later(bytes).await);
    let record = match revision {
        None => {
            let (view, key) = (view.clone(), key.clone());
            api.read_aside(move || view.get(&key)).await?
        }
        Some(revision) => past(api, view, key, revision).await?,
    };
    Ok((record, memory))
}

/// Returns the value of a key at a past revision.
async fn past(
    api: &Api,
    view: &View<RocksEngine>,
    key: &Bytes,
    revision: i64,
) -> Result<Option<KeyRecord>, Refusal> {
    let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
    let view = view.clone();
    let past = api.read_aside(move || view.range(&request, u64::MAX)).await??;
    Ok(past.kvs.into_iter().next().map(past_record))
}

/// Returns whether a key exists in a view. A key that can't be read counts as absent.
pub(super) async fn exists(api: &Api, view: View<RocksEngine>, key: &Bytes) -> bool {
    matches!(newest(api, view, key.clone()).await, Ok((Some(_), _)))
}

/// Returns the newest value of a key, and the memory that was reserved for it before the read.
async fn newest(
    api: &Api,
    view: View<RocksEngine>,
    key: Bytes,
) -> Result<(Option<KeyRecord>, Option<AnswerMemory>), Refusal> {
    let place = api.reads().place(view.get_waits(&key), || view.stored_bytes(&key));
    match place.await.map_err(|fatal| api.fail(fatal))? {
        ReadThread::Here => Ok((view.get(&key).map_err(|fatal| api.fail(fatal))?, None)),
        ReadThread::Aside(memory) => Ok((api.read_aside(move || view.get(&key)).await?, memory)),
        ReadThread::OnDisk => Ok((api.read_on_disk(move || view.get(&key)).await?, None)),
    }
}

/// Converts a key-value from a Range response, whose numbers are never negative.
fn past_record(kv: KeyValue) -> KeyRecord {
    KeyRecord {
        create_revision: kv.create_revision.unsigned_abs(),
        mod_revision: kv.mod_revision.unsigned_abs(),
        version: kv.version.unsigned_abs(),
        lease: kv.lease,
        value: kv.value,
        ..KeyRecord::default()
    }
}

/// Writes a key. Answers once the write is committed and applied.
pub(super) async fn put(
    api: &Api,
    key: Bytes,
    head: &Parts,
    body: Body,
) -> Result<Response, Refusal> {
    let mut options = Options::parse(head.uri.query())?;
    let ttl_s = options.number("ttl", 1..=leases::MAX_TTL_S)?;
    let lease = options.number("lease", i64::MIN..=i64::MAX)?;
    options.finish("PUT accepts ttl and lease")?;
    if lease == Some(0) || (lease.is_some() && ttl_s.is_some()) {
        return Err(Refusal::bad_request(
            "invalid_option",
            "give lease with the id of an existing lease, or ttl with the seconds of a new one, \
             not both",
        ));
    }
    let condition = Conditions::parse(&head.headers)?.for_write();
    if head.headers.contains_key(CONTENT_RANGE) {
        // Storing a part as if it were the whole value would lose the rest.
        return Err(Refusal::bad_request(
            "partial_put",
            "partial writes are not supported; send the whole value, without Content-Range",
        ));
    }
    let body = api.bodies.read(head, body, api.max_request_bytes).await?;
    habits::check_value(head, &body.bytes)?;
    let mut put = Put {
        key,
        value: body.bytes.clone(),
        condition,
        lease: lease.unwrap_or_default(),
        grant_ttl_s: ttl_s.map_or(0, |ttl_s| leases::at_least(api, ttl_s)),
    };
    let outcome = submit_put(api, &mut put).await?;
    let revision = written(outcome)?;
    let mut response = bodiless(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    headers.insert(ETAG, etag(revision));
    headers.insert(REVISION, HeaderValue::from(revision));
    if put.lease != 0 {
        headers.insert(LEASE, HeaderValue::from(put.lease));
    }
    if put.grant_ttl_s != 0 {
        headers.insert(TTL, HeaderValue::from(put.grant_ttl_s));
    }
    Ok(response)
}

/// Submits a write, together with a new lease if the client asked for a TTL.
async fn submit_put(api: &Api, put: &mut Put) -> Result<Outcome, Refusal> {
    if put.grant_ttl_s == 0 {
        return api.submit(Op::Put(put.clone())).await;
    }
    let mut tries = GRANT_TRIES;
    loop {
        put.lease = leases::random_id();
        let outcome = api.submit(Op::Put(put.clone())).await?;
        tries -= 1;
        if tries == 0 || outcome.result != Some(Is::Refused(Refused::LeaseExists.into())) {
            return Ok(outcome);
        }
    }
}

/// Deletes a key. Answers once the deletion is committed and applied.
pub(super) async fn delete(api: &Api, key: Bytes, head: &Parts) -> Result<Response, Refusal> {
    let mut options = Options::parse(head.uri.query())?;
    let prefix = options.flag("prefix")?;
    options.finish("DELETE accepts prefix")?;
    let condition = Conditions::parse(&head.headers)?.for_write();
    if prefix {
        if condition.is_some() {
            return Err(Refusal::bad_request(
                "invalid_condition",
                "a prefix has no ETag; use POST /-/txn to delete under conditions",
            ));
        }
        return delete_prefix(api, &key).await;
    }
    let outcome = api.submit(Op::Delete(Delete { key, condition })).await?;
    if let Some(Is::KeyNotFound(_)) = outcome.result {
        return Err(habits::missing(api, head));
    }
    let revision = written(outcome)?;
    let mut response = bodiless(StatusCode::NO_CONTENT);
    response.headers_mut().insert(REVISION, HeaderValue::from(revision));
    Ok(response)
}

/// Deletes every key with this prefix, in one revision.
async fn delete_prefix(api: &Api, prefix: &Bytes) -> Result<Response, Refusal> {
    #[derive(Serialize)]
    struct Deleted {
        deleted: i64,
        revision: u64,
    }
    let (key, range_end) = prefix_range(prefix);
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let outcome = api.submit(Op::DeleteRange(request)).await?;
    let revision = outcome.store_revision;
    let deleted = match outcome.result {
        Some(Is::DeleteRange(response)) => response.deleted,
        other => return Err(Refusal::unexpected(other)),
    };
    if deleted == 0 {
        return Err(Refusal::not_found("key_not_found", "there is no key with that prefix"));
    }
    let mut response = json(StatusCode::OK, &Deleted { deleted, revision });
    response.headers_mut().insert(REVISION, HeaderValue::from(revision));
    Ok(response)
}

/// Returns the revision of a successful write.
fn written(outcome: Outcome) -> Result<u64, Refusal> {
    match outcome.result {
        Some(Is::Revision(revision)) => Ok(revision),
        Some(Is::KeyNotFound(_)) => Err(Refusal::key_not_found()),
        Some(Is::PreconditionFailed(mod_revision)) => {
            Err(Refusal::precondition_failed(mod_revision))
        }
        other => Err(Refusal::unexpected(other)),
    }
}

fn value(record: KeyRecord) -> Response {
    let mut response = Response::new(Body::from(record.value.clone()));
    let content_type = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    describe(&mut response, &record);
    response
}

fn not_modified(record: &KeyRecord) -> Response {
    let mut response = bodiless(StatusCode::NOT_MODIFIED);
    describe(&mut response, record);
    response
}

fn describe(response: &mut Response, record: &KeyRecord) {
    let headers = response.headers_mut();
    headers.insert(ETAG, etag(record.mod_revision));
    headers.insert(CREATE_REVISION, HeaderValue::from(record.create_revision));
    headers.insert(MOD_REVISION, HeaderValue::from(record.mod_revision));
    headers.insert(VERSION, HeaderValue::from(record.version));
    if record.lease != 0 {
        headers.insert(LEASE, HeaderValue::from(record.lease));
    }
}
