"""Where each replica has its data, who may write to it, and which nodes it must avoid. Pure."""
