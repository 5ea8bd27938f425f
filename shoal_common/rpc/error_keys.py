"""The gRPC metadata keys in which a server describes an error."""

CODE_KEY = "shoal-code"
LEADER_KEY = "shoal-leader"
RECOVERY_KEY = "shoal-recovery"
ERROR_CODE_KEY = "shoal-error-code"
DETAILS_KEY = "shoal-details-bin"
