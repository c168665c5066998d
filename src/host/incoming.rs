//! The incoming links of one core.
//!
//! A link moves to the core with the number of the sender's core. If both nodes have the same layout, that
//! core has the replicas that its messages are for. Otherwise the mesh forwards them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::CoreId;
use distribkv_cluster::admission::{Hello, Verdict};
use distribkv_edge::connection::moves::Passage;
use distribkv_edge::connection::transport::TcpIo;
use distribkv_edge::{Edge, Store};
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use futures_lite::future::or;

use crate::host::handshake::peek_core;
use crate::host::link::{self, Links};
use crate::host::mesh::Question;
use crate::host::monitor::Monitor;
use crate::host::node::NodeCore;
use crate::host::traffic::{LinkTraffic, Metered};

/// A link whose hello takes longer stays on the accepting core, where the limits of handshakes apply.
const HELLO_WAIT_MAX: Duration = Duration::from_millis(200);

/// What the links of a core need.
pub(super) struct IncomingLinks {
    pub(super) node: NodeCore<RingEnv>,
    pub(super) links: Links<RingEnv>,
    pub(super) monitor: Monitor<RingEnv>,
}

impl IncomingLinks {
    /// Serves the links that other cores pass on. Returns the handler for those that this core accepts.
    pub(super) fn start<S: Store>(
        self,
        edge: &Edge<RingEnv, S>,
        passage: Passage,
    ) -> impl Fn(TcpIo) + Clone + use<S> {
        let (this, edge) = (Rc::new(self), edge.clone());
        let of_passage = Rc::clone(&this);
        edge.open_passage(passage, move |stream| {
            of_passage.links.env.spawn(Rc::clone(&of_passage).serve(stream))
        });
        move |stream| this.links.env.spawn(Rc::clone(&this).place(edge.clone(), stream))
    }

    async fn place<S: Store>(self: Rc<Self>, edge: Edge<RingEnv, S>, mut stream: TcpIo) {
        let late = async {
            self.links.env.sleep(HELLO_WAIT_MAX).await;
            None
        };
        let sender = or(peek_core(&mut stream), late).await;
        let staying = match sender.map(|core| CoreId(core.0 % self.node.mesh.cores())) {
            Some(core) if core != self.node.core => edge.move_link(stream, core).await,
            _ => Some(stream),
        };
        if let Some(stream) = staying {
            self.serve(stream).await;
        }
    }

    async fn serve(self: Rc<Self>, mut stream: TcpIo) {
        let Self { node: NodeCore { mesh, .. }, links, monitor } = &*self;
        if stream.is_of_outsider() {
            let end = link::hear_outsider(links, stream).await;
            return tracing::debug!(target: "distribkv::host::server", ?end, "closed a link of no member");
        }
        let (incoming, traffic) = (mesh.incoming(), LinkTraffic::default());
        let (accepted, source) = (Cell::new(stream.take_accepted()), Cell::new(None));
        let stream = Metered::new(links.env.clone(), stream, Rc::clone(&traffic));
        let judge = async |hello: Hello| {
            let verdict = mesh.ask(Question::Admit(hello, incoming.place)).await;
            if let Some(Verdict::Welcome(_)) = verdict {
                traffic.get_or_init(|| monitor.traffic(hello.node));
                let from = accepted.take().and_then(|accepted| accepted.from);
                source.set(from.map(|from| links.sources.record(hello.node, from)));
            }
            verdict
        };
        if let Err(end) = link::serve_incoming(links, stream, judge, &incoming.closed).await {
            tracing::debug!(target: "distribkv::host::server", ?end, "incoming link ended");
        }
    }
}
