"""What `integrations/celery/` needs from the queue and its workers. Nothing here imports Celery."""
