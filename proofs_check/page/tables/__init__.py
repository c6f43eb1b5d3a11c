"""Tables of bounds for each system: those of the papers, those proved here, and the statements that measure them."""

from proofs_check.page.tables.cooperative import TABLE as COOPERATIVE
from proofs_check.page.tables.corrected import TABLE as CORRECTED
from proofs_check.page.tables.elastic_consistency import TABLE as ELASTIC_CONSISTENCY
from proofs_check.page.tables.finite_sums import TABLE as FINITE_SUMS
from proofs_check.page.tables.schedules import TABLE as SCHEDULES
from proofs_check.page.tables.stale_gradients import TABLE as STALE_GRADIENTS
from proofs_check.page.tables.stragglers import TABLE as STRAGGLERS
from proofs_check.page.tables.swarms import TABLE as SWARMS
from proofs_check.page.tables.table import Row as Row
from proofs_check.page.tables.table import Table as Table

TABLES = (ELASTIC_CONSISTENCY, COOPERATIVE, SWARMS, SCHEDULES, STALE_GRADIENTS, STRAGGLERS, FINITE_SUMS, CORRECTED)
