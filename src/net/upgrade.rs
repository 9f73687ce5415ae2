//! Protocol upgrade: continues a connection with another protocol after HTTP (RFC 9110, section
//! 7.8).

use std::sync::Arc;

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

type Cell = Arc<Mutex<Option<BoxFuture<'static, ()>>>>;

/// Future that takes over a connection. A service puts it into the extensions of an answer with
/// status 101. It runs in the connection's own task once that answer is sent, and the connection
/// ends with it.
// In a mutex and an `Option`, because extensions can be cloned and futures cannot.
#[derive(Clone)]
pub struct Takeover(Cell);

impl Takeover {
    /// Creates a takeover by this future.
    pub fn new(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(Box::pin(future)))))
    }

    /// Ends the future, and with it the connection, at this time.
    pub fn end_at(&self, deadline: Instant) {
        let mut cell = self.0.lock();
        *cell = cell.take().map(|future| timeout_at(deadline, future).map(drop).boxed());
    }
}

/// Slot for the future that takes over a connection. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Successor(Cell);

impl Successor {
    /// Sets the future, with a value to keep until it ends.
    pub(crate) fn set(&self, takeover: Takeover, kept: impl Send + 'static) {
        let future = takeover.0.lock().take();
        *self.0.lock() = future.map(|future| -> BoxFuture<'static, ()> {
            Box::pin(async move {
                let _kept = kept;
                future.await;
            })
        });
    }

    /// Takes the future, if one was set.
    pub(crate) fn take(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.lock().take()
    }
}
