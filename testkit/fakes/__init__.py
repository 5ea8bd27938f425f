"""In-memory fakes of the engine, its images and networks, Raft, and a whole swarm."""
