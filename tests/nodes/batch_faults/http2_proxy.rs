//! An HTTP/2 proxy at the advertised address of a node. Its clients stay connected when the node ends.

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{Request, Response};
use tokio::net::{TcpListener, TcpStream};

use crate::processes::Cluster;
use crate::processes::relay::hide_node;

type Ended = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Starts a proxy in front of a stopped node. It runs until the runtime of the test ends, and answers
/// UNIMPLEMENTED for the hidden paths.
pub async fn start(cluster: &mut Cluster, id: u32, hidden: &'static [&str]) {
    let listener = TcpListener::bind(cluster.address(id)).await.expect("the port is free");
    let backend = hide_node(cluster, id);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, backend.clone(), hidden));
        }
    });
}

async fn serve(client: TcpStream, backend: String, hidden: &[&str]) -> Ended {
    client.set_nodelay(true)?;
    let mut connection = h2::server::handshake(client).await?;
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        if hidden.contains(&request.uri().path()) {
            let refusal = tonic::Status::unimplemented("").into_http::<()>();
            respond.send_response(refusal, true)?;
            continue;
        }
        tokio::spawn(forward(request, respond, backend.clone()));
    }
    Ok(())
}

/// Forwards one call with all its headers, on a new connection. A failure resets the client's stream.
async fn forward(request: Request<RecvStream>, mut respond: SendResponse<Bytes>, backend: String) -> Ended {
    let node = TcpStream::connect(backend).await?;
    node.set_nodelay(true)?;
    let (sender, connection) = h2::client::handshake(node).await?;
    tokio::spawn(connection);
    let mut sender = sender.ready().await?;
    let (head, body) = request.into_parts();
    let (response, to_node) = sender.send_request(Request::from_parts(head, ()), false)?;
    tokio::spawn(copy(body, to_node));

    let (head, body) = response.await?.into_parts();
    let is_complete = head.headers.contains_key("grpc-status");
    let to_client = respond.send_response(Response::from_parts(head, ()), is_complete)?;
    if is_complete { Ok(()) } else { copy(body, to_client).await }
}

async fn copy(mut from: RecvStream, mut to: SendStream<Bytes>) -> Ended {
    while let Some(data) = from.data().await.transpose()? {
        from.flow_control().release_capacity(data.len())?;
        to.send_data(data, false)?;
    }
    match from.trailers().await? {
        Some(trailers) => to.send_trailers(trailers)?,
        None => to.send_data(Bytes::new(), true)?,
    }
    Ok(())
}
