//! metastore's own service `History`: the revision at a time.

use tonic::{Request, Response, Status};

use super::Etcd;
use crate::{
    api::stamps,
    proto::{TimeQuery, TimedRevision, history_server::History},
};

#[tonic::async_trait]
impl History for Etcd {
    async fn revision_at(
        &self,
        request: Request<TimeQuery>,
    ) -> Result<Response<TimedRevision>, Status> {
        let etcd = self.for_request(&request);
        let TimeQuery { time, serializable } = request.into_inner();
        let time = time.ok_or_else(|| Status::invalid_argument("the time is missing"))?;
        let view = if serializable { etcd.read_stale().await? } else { etcd.read_keys().await? };
        etcd.refreshed().await?.check_user()?;
        let found = etcd.scan(move || stamps::revision_at(&view, time.into())).await?;
        found.map(Response::new).map_err(Status::invalid_argument)
    }
}
