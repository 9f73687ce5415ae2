//! etcd's Txn request.
//!
//! It has three steps, as in etcd. First, all comparisons of the whole tree are evaluated on the
//! state before the transaction, which selects the operations to execute. Then all of these are
//! checked. Then they are executed in order, and each operation sees the effects of those before
//! it.

mod duplicates;

use std::{collections::BTreeSet, ops::ControlFlow};

use bytes::Bytes;

use super::{
    kv::{check_put, delete_range, etcd_put},
    range::{header, is_in_key_order, range_weighing},
    stop::Stopped,
    store::{
        kv_ref::PairRef,
        read_view::{Keys, ReadView},
    },
    writes::Writes,
};
use crate::{
    proto::{
        KeyRange, Refused,
        etcdserverpb::{
            Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
            ResponseOp, TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op::Request,
            response_op::Response,
        },
    },
    storage::{Reader, Values},
};

pub use duplicates::{DuplicateKey, check_duplicates};

/// Operations that a transaction executes, selected by its comparisons.
pub(super) struct Chosen<'a> {
    pub succeeded: bool,
    pub ops: Vec<Op<'a>>,
}

pub(super) enum Op<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    DeleteRange(&'a DeleteRangeRequest),
    Txn(Chosen<'a>),
}

/// Executes a transaction, with a response of at most `max_bytes`. After a refusal, the caller must
/// discard the writes.
pub(super) fn txn<R: Reader>(
    writes: &mut Writes<'_, R>,
    request: &TxnRequest,
    mut max_bytes: u64,
) -> Stopped<TxnResponse> {
    let chosen = choose(&writes.moment(), request)?;
    if puts_what_it_deletes(&chosen) {
        // etcd refuses such a transaction, and so does the API. If the log has one nevertheless,
        // its deletions are not deferred.
        writes.defer_from = None;
    }
    check_puts(writes, &chosen)?;
    check_ranges(&writes.moment(), &chosen)?;
    carry_out(writes, &chosen, &mut max_bytes)
}

/// Selects and checks the operations of a transaction that only reads.
pub(super) fn choose_reads<'a, R: Reader>(
    moment: &ReadView<'_, R>,
    request: &'a TxnRequest,
) -> Stopped<Chosen<'a>> {
    if has_write(request) {
        return Err(Refused::InvalidOperation.into());
    }
    let chosen = choose(moment, request)?;
    check_ranges(moment, &chosen)?;
    Ok(chosen)
}

/// Returns whether any range in a transaction has another order than that of the keys.
pub(super) fn has_sort(request: &TxnRequest) -> bool {
    any(
        request,
        &|request| matches!(request, Request::RequestRange(range) if !is_in_key_order(range)),
    )
}

/// Returns whether any branch of a transaction puts a key.
pub(super) fn has_put(request: &TxnRequest) -> bool {
    any(request, &|request| matches!(request, Request::RequestPut(_)))
}

/// Returns whether any branch of a transaction writes.
pub fn has_write(request: &TxnRequest) -> bool {
    let writes = |request: &Request| {
        matches!(request, Request::RequestPut(_) | Request::RequestDeleteRange(_))
    };
    any(request, &writes)
}

/// Returns the oldest revision that any range in a transaction requests explicitly.
pub(super) fn oldest_revision(request: &TxnRequest) -> Option<u64> {
    operations(request)
        .filter_map(|request| match request {
            Request::RequestRange(range) => {
                u64::try_from(range.revision).ok().filter(|&revision| revision != 0)
            }
            Request::RequestTxn(txn) => oldest_revision(txn),
            Request::RequestPut(_) | Request::RequestDeleteRange(_) => None,
        })
        .min()
}

pub(super) fn operations(request: &TxnRequest) -> impl Iterator<Item = &Request> {
    let branches = request.success.iter().chain(&request.failure);
    branches.filter_map(|op| op.request.as_ref())
}

fn any(request: &TxnRequest, is: &dyn Fn(&Request) -> bool) -> bool {
    operations(request).any(|request| match request {
        Request::RequestTxn(txn) => any(txn, is),
        request => is(request),
    })
}

fn choose<'a, R: Reader>(moment: &ReadView<'_, R>, request: &'a TxnRequest) -> Stopped<Chosen<'a>> {
    let mut succeeded = true;
    for compare in &request.compare {
        if !holds(moment, compare)? {
            succeeded = false;
            break;
        }
    }
    let branch = if succeeded { &request.success } else { &request.failure };
    let op = |op: &'a RequestOp| match op.request.as_ref() {
        Some(Request::RequestRange(range)) => Ok(Op::Range(range)),
        Some(Request::RequestPut(put)) => Ok(Op::Put(put)),
        Some(Request::RequestDeleteRange(delete)) => Ok(Op::DeleteRange(delete)),
        Some(Request::RequestTxn(txn)) => choose(moment, txn).map(Op::Txn),
        None => Err(Refused::InvalidOperation.into()),
    };
    let ops = branch.iter().map(op).collect::<Stopped<_>>()?;
    Ok(Chosen { succeeded, ops })
}

/// Returns whether a comparison holds for every key that it selects. For a missing key, all numbers
/// count as 0, and no comparison of its value holds.
fn holds<R: Reader>(moment: &ReadView<'_, R>, compare: &Compare) -> Stopped<bool> {
    let keys = Keys::new(&compare.key, &compare.range_end);
    let uses_value = compare.target() == CompareTarget::Value;
    let newest = moment.newest().with_values(if uses_value { Values::Read } else { Values::Left });
    let mut found = false;
    let failed = newest.visit(
        &keys,
        |_| uses_value,
        |pair| {
            found = true;
            if holds_of(compare, &pair) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        },
    )?;
    if failed.is_some() {
        return Ok(false);
    }
    let of_none =
        || (!uses_value || mutant!(MissingValueIsEmpty)) && holds_of(compare, &PairRef::default());
    Ok(found || of_none())
}

fn holds_of(compare: &Compare, record: &PairRef<'_>) -> bool {
    use TargetUnion as Given;

    // A value of another kind than the target counts as missing.
    let given = compare.target_union.as_ref();
    let number = |actual: i64, given: Option<i64>| actual.cmp(&given.unwrap_or(0));
    let order = match compare.target() {
        CompareTarget::Version => number(
            record.version.cast_signed(),
            given.and_then(|given| if let Given::Version(n) = given { Some(*n) } else { None }),
        ),
        CompareTarget::Create => number(
            record.create_revision.cast_signed(),
            given.and_then(|g| if let Given::CreateRevision(n) = g { Some(*n) } else { None }),
        ),
        CompareTarget::Mod => number(
            record.mod_revision.cast_signed(),
            given.and_then(|given| if let Given::ModRevision(n) = given { Some(*n) } else { None }),
        ),
        CompareTarget::Lease => number(
            record.lease,
            given.and_then(|given| if let Given::Lease(n) = given { Some(*n) } else { None }),
        ),
        CompareTarget::Value => {
            let value = given.and_then(|g| if let Given::Value(v) = g { Some(v) } else { None });
            record.value.cmp(value.map_or(&[], |value| &value[..]))
        }
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}

/// Returns whether a transaction puts a key in a range that it deletes. The order of its changes
/// would then depend on when the range is deleted.
fn puts_what_it_deletes(chosen: &Chosen<'_>) -> bool {
    fn collect<'a>(
        chosen: &Chosen<'a>,
        puts: &mut BTreeSet<&'a Bytes>,
        deleted: &mut Vec<&'a DeleteRangeRequest>,
    ) {
        for op in &chosen.ops {
            match op {
                Op::Put(put) => drop(puts.insert(&put.key)),
                Op::DeleteRange(delete) => deleted.push(delete),
                Op::Txn(txn) => collect(txn, puts, deleted),
                Op::Range(_) => {}
            }
        }
    }
    let (mut puts, mut deleted) = (BTreeSet::new(), Vec::new());
    collect(chosen, &mut puts, &mut deleted);
    deleted.iter().any(|delete| match KeyRange::from_etcd(&delete.key, &delete.range_end) {
        Some(KeyRange::Range(first, end)) => {
            puts.range::<Bytes, _>(first..).next().is_some_and(|key| end.is_after(key))
        }
        // The deletion of a single key is never deferred.
        Some(KeyRange::Key(_)) | None => false,
    })
}

fn check_puts<R: Reader>(writes: &Writes<'_, R>, chosen: &Chosen<'_>) -> Stopped<()> {
    chosen.ops.iter().try_for_each(|op| match op {
        Op::Put(put) => check_put(writes, put),
        Op::Txn(txn) => check_puts(writes, txn),
        Op::Range(_) | Op::DeleteRange(_) => Ok(()),
    })
}

fn check_ranges<R: Reader>(moment: &ReadView<'_, R>, chosen: &Chosen<'_>) -> Stopped<()> {
    chosen.ops.iter().try_for_each(|op| match op {
        Op::Range(range) => Ok(moment.check(range.revision)?),
        Op::Txn(txn) => check_ranges(moment, txn),
        Op::Put(_) | Op::DeleteRange(_) => Ok(()),
    })
}

fn carry_out<R: Reader>(
    writes: &mut Writes<'_, R>,
    chosen: &Chosen<'_>,
    max_bytes: &mut u64,
) -> Stopped<TxnResponse> {
    let weight = writes.sort_weight;
    let mut responses = Vec::with_capacity(chosen.ops.len());
    for op in &chosen.ops {
        let response = match op {
            Op::Range(request) if request.revision > 0 => Response::ResponseRange(RangeResponse {
                header: Some(header(writes.revision())),
                ..range_weighing(&writes.moment_before(), request, max_bytes, weight)?
            }),
            Op::Range(request) => Response::ResponseRange(range_weighing(
                &writes.moment(),
                request,
                max_bytes,
                weight,
            )?),
            Op::Put(put) => Response::ResponsePut(etcd_put(writes, put, max_bytes)?),
            Op::DeleteRange(delete) => {
                Response::ResponseDeleteRange(delete_range(writes, delete, max_bytes)?)
            }
            Op::Txn(txn) => Response::ResponseTxn(TxnResponse {
                // As in etcd, only the responses inside a nested transaction have a revision.
                header: Some(header(0)),
                ..carry_out(writes, txn, max_bytes)?
            }),
        };
        responses.push(ResponseOp { response: Some(response) });
    }
    let header = Some(header(writes.revision()));
    Ok(TxnResponse { header, succeeded: chosen.succeeded, responses })
}
