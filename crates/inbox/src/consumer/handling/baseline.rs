//! Sets the sequence number at which a new aggregate starts, for a message that may not be handled now.

use tokio_postgres::types::Type;

use super::claim::Claim;
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::errors::{BoxError, sqlstate};
use crate::inbox::{Inbox, Parameters, SET_BASELINE, can_skip_baseline};

/// Keeps a later message from becoming the baseline of a new aggregate, which would make this one stale.
pub(crate) async fn set_baseline(
    inbox: &Inbox,
    loan: &mut Loan<'_>,
    claim: &Claim<'_>,
) -> Result<(), BoxError> {
    if claim.seq.is_none() || inbox.start_at_one {
        return Ok(());
    }
    let parameters: &Parameters<'_> = &[
        (&inbox.consumer(), Type::TEXT),
        (&claim.id, Type::TEXT),
        (&claim.aggregate, Type::TEXT),
        (&claim.seq, Type::INT8),
        (&claim.source, Type::TEXT),
    ];
    match loan.call_impatiently(SET_BASELINE, parameters).await {
        Err(error) if !can_skip_baseline(sqlstate(&*error)) => Err(error),
        _ => Ok(()),
    }
}
