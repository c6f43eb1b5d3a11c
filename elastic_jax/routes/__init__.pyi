from ._averaging import (
    gossip as gossip,
    local as local,
    outer as outer,
)
from ._delays import (
    delayed as delayed,
    fresh as fresh,
    scheduled as scheduled,
    server as server,
)
from ._messages import (
    error_feedback as error_feedback,
)
from ._outer import (
    outer_step as outer_step,
)
from ._route import (
    Accounts as Accounts,
    Flow as Flow,
    Route as Route,
    Step as Step,
    lengths as lengths,
    route as route,
)
