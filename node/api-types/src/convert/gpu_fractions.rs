//! Converts fractions of a GPU. Messages have them among the resources, and the core beside the spec.

use hodei_proto::v1;
use hodei_state::gpu_fraction::GpuFraction;

use super::from_proto::FieldError;

/// 0 if the job has no fraction.
pub fn hundredths(spec: &v1::JobSpec) -> u32 {
    spec.resources.as_ref().map_or(0, |resources| resources.gpu_hundredths)
}

/// `None` for 0.
///
/// # Errors
/// The value is a whole GPU or more.
pub fn from_wire(hundredths: u32) -> Result<Option<GpuFraction>, FieldError> {
    if hundredths == 0 {
        return Ok(None);
    }
    Ok(Some(GpuFraction::try_from(hundredths)?))
}

pub fn with_fraction(resources: v1::Resources, fraction: Option<GpuFraction>) -> v1::Resources {
    v1::Resources { gpu_hundredths: fraction.map_or(0, GpuFraction::hundredths), ..resources }
}
