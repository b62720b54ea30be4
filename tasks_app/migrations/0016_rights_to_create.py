from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0015_plan_sources"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="application",
            options={
                "permissions": [
                    ("set_application_quotas", "Can change the quotas of applications"),
                    ("create_tenants", "Can add applications and namespaces"),
                ]
            },
        ),
        migrations.AlterModelOptions(
            name="plan",
            options={
                "permissions": [
                    ("operate_plan", "Can pause, resume and trigger plans"),
                    ("edit_plan", "Can add and edit plans"),
                ]
            },
        ),
        migrations.AlterModelOptions(
            name="queue",
            options={
                "permissions": [
                    ("pause_queue", "Can pause and resume queues"),
                    ("set_queue_limits", "Can change the limits of queues"),
                    ("create_queue", "Can add queues"),
                ]
            },
        ),
        migrations.AlterModelOptions(
            name="task",
            options={
                "permissions": [
                    ("read_payload", "Can read payloads, results and errors"),
                    ("cancel_task", "Can cancel tasks"),
                    ("reconcile_task", "Can reconcile tasks with an unknown outcome"),
                    ("replay_task", "Can replay one task"),
                    ("replay_tasks", "Can replay many tasks at once"),
                    ("dismiss_task", "Can dismiss dead letters"),
                    ("dismiss_tasks", "Can dismiss many dead letters at once"),
                    ("submit_task", "Can submit tasks"),
                    ("cancel_tasks", "Can cancel many tasks at once"),
                    ("export_tasks", "Can export tasks"),
                ]
            },
        ),
    ]
