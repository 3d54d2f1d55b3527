"""Other spellings of the services' calls over HTTP, and what they share with the transports."""
