//! The table that a replica serves to its followers, which stays open while it is requested.

use std::rc::Rc;
use std::time::Duration;

use distribkv_env::{Env, Instant};
use distribkv_state::engine::table::TableIndex;

use crate::route::parcel::TableAsk;
use crate::tables::TableFile;
use crate::tables::server::TableServer;

/// The time without requests after which a served table is closed.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The served table, if any.
pub(crate) struct ServedTable<E: Env> {
    served: Option<Served<E>>,
}

struct Served<E: Env> {
    server: Rc<TableServer<E>>,
    asked_at: Instant,
}

impl<E: Env> Default for ServedTable<E> {
    fn default() -> Self {
        Self { served: None }
    }
}

impl<E: Env> ServedTable<E> {
    /// The table from which to answer a request: the requested one if it is still open, else the current one.
    pub(crate) fn server_for(
        &mut self,
        ask: &TableAsk,
        file: Rc<TableFile<E>>,
        index: Rc<TableIndex>,
        now: Instant,
    ) -> Rc<TableServer<E>> {
        let matches_ask = |server: &TableServer<E>| {
            let salt = server.file().salt();
            let is_asked = salt == ask.generation && server.file().named().index >= ask.index_min;
            is_asked || salt == file.salt()
        };
        let open = self.served.take().map(|served| served.server).filter(|server| matches_ask(server));
        let server = open.unwrap_or_else(|| Rc::new(TableServer::new(file, index)));
        self.served = Some(Served { server: Rc::clone(&server), asked_at: now });
        server
    }

    /// Closes the table if it is this one, because it is damaged.
    pub(crate) fn close(&mut self, server: &Rc<TableServer<E>>) {
        self.served = self.served.take().filter(|served| !Rc::ptr_eq(&served.server, server));
    }

    /// Closes the table if it is no longer requested.
    pub(crate) fn close_idle(&mut self, now: Instant) {
        self.served = self.served.take().filter(|served| now.since(served.asked_at) < IDLE_MAX);
    }
}
