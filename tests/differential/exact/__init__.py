"""The oracle of these tests is the bare command, or a value that is plainly right.

Many projects print a file called `title`. Changing it makes the whole command miss, so that the
test sees what its parts do.
"""

from .adopted import Adopted
from .beside import Beside
from .caches import Caches
from .directories import Directories
from .flags import Flags
from .flaky import Flaky
from .forgiven import Forgiven
from .guests import Guests
from .hosts import Hosts
from .inner_tools import InnerTools
from .kept import Kept
from .moments import Moments
from .neighbors import Neighbors
from .other_jobs import OtherJobs
from .outside import Outside
from .own_work import OwnWork
from .paths import Paths
from .permissions import Permissions
from .processes import Processes
from .results import GoResults, PytestData, RuffResults
from .runners import Runners
from .scripts import Scripts
from .searches import Searches
from .settings import Settings
from .sources import Sources
from .strays import Strays
from .target import Target
from .times import Times
from .unseen import Unseen
from .variables import Variables
from .warm import WarmBuilds
from .ways import Ways
from .writers import Writers

__all__ = [
    "Adopted", "Beside", "Caches", "Directories", "Flags", "Flaky", "Forgiven", "GoResults",
    "Guests", "Hosts", "InnerTools", "Kept", "Moments", "Neighbors", "OtherJobs", "Outside",
    "OwnWork", "Paths", "Permissions", "Processes", "PytestData", "RuffResults", "Runners",
    "Scripts", "Searches", "Settings", "Sources", "Strays", "Target", "Times", "Unseen",
    "Variables", "WarmBuilds", "Ways", "Writers",
]
