//! Permissions that each call needs while authentication is enabled.

use super::{
    deviations::Feature,
    server::Server,
    table::{check_all, check_watches, set_up},
};

#[tokio::test]
async fn every_call_needs_the_permissions_of_the_table() {
    let Some(server) = Server::fresh("users", &[]).await else { return };
    if server.has(Feature::EveryCallChecked) {
        set_up(&server.client.channel).await;
        check_all(&server.client.channel).await;
        check_watches(&server.client.channel).await;
    }
}
