//! gRPC's health service. This member is reported as serving while it knows a leader, unless the
//! CORRUPT alarm names it or it is still joining. Started as etcd, it needs no leader, because it
//! still answers serializable reads.

use std::pin::Pin;

use futures_util::{Stream, stream};
use tonic::{Request, Response, Status};

use super::Etcd;
use crate::{
    node::Handle,
    proto::grpc::health::v1::{
        HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
        health_server::Health,
    },
};

/// Services whose health can be requested by name. The empty name stands for the whole server.
const SERVICES: [&str; 8] = [
    "",
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "v3lockpb.Lock",
    "v3electionpb.Election",
];

impl Etcd {
    fn health(&self, service: &str) -> ServingStatus {
        let is_led = self.is_started_as_etcd() || self.handle().leadership().leader_id != 0;
        if !SERVICES.contains(&service) {
            ServingStatus::ServiceUnknown
        } else if is_led && !self.handle().is_marked_corrupt() && !self.handle().is_joining() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
}

/// Waits until a member serves again. Returns `false` if that can no longer happen.
async fn until_it_serves(handle: &Handle) -> bool {
    loop {
        if !handle.until_led(true).await {
            return false;
        }
        if !handle.is_marked_corrupt() {
            return true;
        }
        if !handle.until_marked_corrupt(false).await {
            return false;
        }
    }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for Etcd {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.health(&request.into_inner().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(answer(status))),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let states = stream::unfold((self.clone(), None), move |(etcd, told)| {
            let service = service.clone();
            async move {
                let handle = etcd.handle();
                if told == Some(ServingStatus::NotServing) && !handle.until_joined().await {
                    return None;
                }
                let goes_on = match told {
                    None => true,
                    Some(told @ (ServingStatus::Serving | ServingStatus::NotServing))
                        if etcd.is_started_as_etcd() =>
                    {
                        let is_serving = told == ServingStatus::Serving;
                        tokio::select! {
                            () = handle.until_closing() => false,
                            goes_on = handle.until_marked_corrupt(is_serving) => goes_on,
                        }
                    }
                    Some(ServingStatus::Serving) => tokio::select! {
                        goes_on = handle.until_led(false) => goes_on,
                        is_marked_corrupt = handle.until_marked_corrupt(true) => is_marked_corrupt,
                    },
                    Some(ServingStatus::NotServing) => until_it_serves(handle).await,
                    // The status of an unknown service never changes.
                    Some(_) => std::future::pending().await,
                };
                if !goes_on {
                    return None;
                }
                let status = etcd.health(&service);
                Some((Ok(answer(status)), (etcd, Some(status))))
            }
        });
        Ok(Response::new(Box::pin(states)))
    }
}
