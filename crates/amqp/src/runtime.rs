//! A lapin reactor whose stream type is [`Utf8Stream`].

use std::fmt;
use std::future::ready;
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_rs::Tokio;
use async_rs::traits::Reactor;
use futures_util::{AsyncRead, AsyncWrite, Stream};

use crate::stream::Utf8Stream;

/// Delegates timers to Tokio. It cannot open sockets, because lapin is given an already connected stream.
pub(crate) struct FilterReactor<S> {
    tokio: Tokio,
    streams: PhantomData<fn() -> S>,
}

impl<S> FilterReactor<S> {
    pub(crate) fn new(tokio: Tokio) -> Self {
        Self { tokio, streams: PhantomData }
    }
}

impl<S> Clone for FilterReactor<S> {
    fn clone(&self) -> Self {
        Self::new(self.tokio.clone())
    }
}

impl<S> fmt::Debug for FilterReactor<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tokio.fmt(f)
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Reactor for FilterReactor<S> {
    type TcpStream = Utf8Stream<S>;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H: Read + Write + Send + 'static>(
        &self,
        _: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<Utf8Stream<S>, _>(io::Error::from(io::ErrorKind::Unsupported))
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        self.tokio.sleep(time)
    }

    fn interval(&self, time: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.tokio.interval(time)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        ready(Err(io::Error::from(io::ErrorKind::Unsupported)))
    }
}
