//! Provides a stand-in for the plugin `rabbitmq_delayed_message_exchange`, which the test brokers
//! lack. It is a proxy that makes each durable topic exchange look like a delayed one:
//!
//! - A message with `x-delay` is routed, though at once, and also returned as unroutable.
//! - A declaration with the type `x-delayed-message` succeeds for such an exchange, if the user has
//!   the configure permission. The broker refuses it for an exchange of any other type.

use std::io;

use amq_protocol::frame::{AMQPFrame, gen_frame, parse_frame};
use amq_protocol::protocol::{AMQPClass, basic, exchange};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

/// Starts the proxy in front of the broker at `broker_port`, and returns its own port.
pub(super) async fn start(broker_port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, broker_port));
        }
    });
    port
}

async fn serve(client: TcpStream, broker_port: u16) -> io::Result<()> {
    let (from_broker, to_broker) =
        TcpStream::connect(("127.0.0.1", broker_port)).await?.into_split();
    let (from_client, to_client) = client.into_split();
    let to_client = Mutex::new(to_client);
    tokio::select! {
        ended = forward_requests(from_client, to_broker, &to_client) => ended,
        ended = forward_replies(from_broker, &to_client) => ended,
    }
}

async fn forward_requests(
    mut from_client: OwnedReadHalf,
    mut to_broker: OwnedWriteHalf,
    to_client: &Mutex<OwnedWriteHalf>,
) -> io::Result<()> {
    let mut protocol_header = [0; 8];
    from_client.read_exact(&mut protocol_header).await?;
    to_broker.write_all(&protocol_header).await?;

    loop {
        let mut bytes = read_frame(&mut from_client).await?;
        let frame = decode(&bytes);
        match frame {
            AMQPFrame::Method(id, AMQPClass::Exchange(exchange::AMQPMethod::Declare(mut it)))
                if it.kind.as_str() == "x-delayed-message" =>
            {
                it.kind = "topic".into();
                bytes = encode(id, AMQPClass::Exchange(exchange::AMQPMethod::Declare(it)));
            }
            AMQPFrame::Method(id, AMQPClass::Basic(basic::AMQPMethod::Publish(publish))) => {
                // A test's message has one frame for its properties, and one for its body.
                let mut content = read_frame(&mut from_client).await?;
                let is_delayed = has_delay(&decode(&content));
                content.extend(read_frame(&mut from_client).await?);
                if is_delayed {
                    let mut returned = encode_return(id, publish);
                    returned.extend(&content);
                    to_client.lock().await.write_all(&returned).await?;
                }
                bytes.extend(content);
            }
            _ => {}
        }
        to_broker.write_all(&bytes).await?;
    }
}

/// Forwards whole frames, so that a return can be inserted between any two.
async fn forward_replies(
    mut from_broker: OwnedReadHalf,
    to_client: &Mutex<OwnedWriteHalf>,
) -> io::Result<()> {
    loop {
        let frame = read_frame(&mut from_broker).await?;
        to_client.lock().await.write_all(&frame).await?;
    }
}

async fn read_frame(stream: &mut OwnedReadHalf) -> io::Result<Vec<u8>> {
    // A frame has its type, its channel, the size of its payload, the payload and an end marker.
    let mut start = [0; 7];
    stream.read_exact(&mut start).await?;
    let [_, _, _, size @ ..] = start;
    let mut rest = vec![0; u32::from_be_bytes(size) as usize + 1];
    stream.read_exact(&mut rest).await?;
    Ok([start.as_slice(), rest.as_slice()].concat())
}

fn has_delay(frame: &AMQPFrame) -> bool {
    let AMQPFrame::Header(_, header) = frame else { panic!("no content header: {frame:?}") };
    let headers = header.properties.headers().as_ref();
    headers.is_some_and(|headers| headers.inner().contains_key("x-delay"))
}

fn encode_return(channel: u16, publish: basic::Publish) -> Vec<u8> {
    let returned = basic::Return {
        reply_code: 312,
        reply_text: "NO_ROUTE".into(),
        exchange: publish.exchange,
        routing_key: publish.routing_key,
    };
    encode(channel, AMQPClass::Basic(basic::AMQPMethod::Return(returned)))
}

fn decode(bytes: &[u8]) -> AMQPFrame {
    let Ok((_, frame)) = parse_frame(bytes) else { panic!("an invalid frame") };
    frame
}

fn encode(channel: u16, method: AMQPClass) -> Vec<u8> {
    let frame = AMQPFrame::Method(channel, method);
    let (bytes, _position) = gen_frame(&frame)(Vec::<u8>::new().into()).unwrap().into_inner();
    bytes
}
