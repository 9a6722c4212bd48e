//! Sends a [`LargeRevision`] to the client of a watch stream, with one reservation for each piece.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use quorate_logic::mvcc::Rows;
use quorate_logic::mvcc::read::ReadError;
use quorate_logic::watch::{LargeRevision, PIECE_BYTES, Piece, StreamId};
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::{Refusal, reply_too_large};
use crate::net::{fit_read_reservation, reserve_for_unmeasured_read};

/// The pieces of a large revision, each of which is read under a reservation of its own.
pub(super) type Pieces = BoxStream<'static, Result<Bytes, Status>>;

struct Sending {
    context: Context,
    caller: Caller,
    stream: StreamId,
}

/// Begins to send a revision that a pull has just handed out.
pub(super) fn begin(
    context: &Context,
    caller: &Caller,
    stream: StreamId,
    large: Box<LargeRevision>,
) -> Pieces {
    let sending = Sending { context: context.clone(), caller: caller.clone(), stream };
    let pieces = stream::try_unfold((sending, large), async |(sending, large)| {
        let next = sending.next_piece(large).await?;
        Ok(next.map(|(piece, large)| (piece, (sending, large))))
    });
    pieces.boxed()
}

impl Sending {
    async fn next_piece(
        &self,
        mut large: Box<LargeRevision>,
    ) -> Result<Option<(Bytes, Box<LargeRevision>)>, Status> {
        let Self { context, caller, stream } = self;
        let has_reservation = large.is_sending();
        if has_reservation {
            // A piece may end with a row and a previous version of any size.
            let bytes_max = PIECE_BYTES + 2 * context.limits().request_bytes_max;
            reserve_for_unmeasured_read(PIECE_BYTES, bytes_max).await;
        }
        loop {
            let view = Arc::clone(context.handle().view());
            let may_wait = !view.holds_all_rows();
            let step =
                move |large: &mut Box<LargeRevision>, rows: &dyn Rows| large.step(&view, rows);
            let piece;
            (large, piece) = context.step(large, may_wait, step).await?;
            match piece {
                Ok(Piece::Bytes(piece)) if !piece.is_empty() => {
                    if has_reservation {
                        fit_read_reservation(piece.len());
                    }
                    return Ok(Some((piece, large)));
                }
                Ok(Piece::Bytes(_) | Piece::Counting) => tokio::task::yield_now().await,
                Ok(Piece::TooLarge(bytes)) => {
                    return Err(reply_too_large(bytes, large.message_bytes_max));
                }
                Ok(Piece::End) => {
                    context.handle().watches().hub().finish_large(*stream, &large);
                    context.load().count_events(caller, std::slice::from_ref(&large.delivery));
                    return Ok(None);
                }
                // A message may be incomplete, so the whole stream must end. Its client resumes each watcher.
                Err(ReadError::Compacted) => return Err(Refusal::SLOW_WATCH.into()),
                Err(error) => return Err(context.refuse_read(error)),
            }
        }
    }
}
