//! Charges large responses to a memory budget until they have been sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use listener::{BudgetExhausted, BudgetReservation, MemoryBudget, Requester};

use crate::problem::Problem;

impl From<BudgetExhausted> for Problem {
    fn from(error: BudgetExhausted) -> Self {
        error.refuse().into()
    }
}

/// Responses below this size are not charged to the budget, because the connection's own buffers are larger
/// anyway.
pub(crate) const BUDGETED_RESPONSE_BYTES_MIN: usize = 64 * 1024;

/// Reserves budget for a large response until the response has been sent or dropped. This bounds the memory
/// that slow readers can tie up. Fails if the budget is exhausted. A streaming response is not charged here.
pub(crate) fn reserve_response_memory(
    response: Response,
    requester: Requester,
    budget: &MemoryBudget,
) -> Result<Response, Problem> {
    let length = response.body().size_hint().exact().and_then(|length| usize::try_from(length).ok());
    let Some(length) = length.filter(|length| *length >= BUDGETED_RESPONSE_BYTES_MIN) else {
        return Ok(response);
    };
    let mut reservation = budget.empty_reservation(requester);
    budget.grow(&mut reservation, length)?;
    Ok(response.map(|body| Body::new(BudgetedBody { body, reservation: Arc::new(reservation) })))
}

/// A response body whose chunks keep a reservation alive.
struct BudgetedBody {
    body: Body,
    reservation: Arc<BudgetReservation>,
}

impl HttpBody for BudgetedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let reservation = Arc::clone(&self.reservation);
        Pin::new(&mut self.body).poll_frame(context).map_ok(|frame| {
            // Each chunk holds the reservation, because the connection may still buffer the chunk after it
            // has dropped the body.
            frame.map_data(|data| Bytes::from_owner(BudgetedBytes { data, _reservation: reservation }))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Keeps `reservation` until the connection has sent or dropped `data`.
pub(crate) fn budgeted_chunk(data: Bytes, reservation: BudgetReservation) -> Bytes {
    Bytes::from_owner(BudgetedBytes { data, _reservation: Arc::new(reservation) })
}

struct BudgetedBytes {
    data: Bytes,
    _reservation: Arc<BudgetReservation>,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
