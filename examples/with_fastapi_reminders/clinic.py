"""A clinic with FastAPI: an appointment and its reminder are booked, moved and cancelled in one transaction."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from pydantic import AwareDatetime, EmailStr
from sqlalchemy import DateTime
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from outbox_mail import acancel, aenqueue, aget_email_statuses


class Base(DeclarativeBase):
    pass


class Appointment(Base):
    __tablename__ = "appointments"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    starts_at: Mapped[datetime] = mapped_column(DateTime(timezone=True))
    is_cancelled: Mapped[bool] = mapped_column(default=False)


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, object]]:
    engine = create_async_engine(os.environ["OUTBOX_MAIL_DATABASE_URL"])
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield {"new_session": async_sessionmaker(engine, expire_on_commit=False)}
    await engine.dispose()


async def get_session(request: Request) -> AsyncIterator[AsyncSession]:
    async with request.state.new_session() as session:
        yield session


Session = Annotated[AsyncSession, Depends(get_session)]
StartsAt = Annotated[AwareDatetime, Body(embed=True)]

app = FastAPI(lifespan=lifespan)


async def get_appointment(session: AsyncSession, appointment_id: int) -> Appointment:
    appointment = await session.get(Appointment, appointment_id, with_for_update=True)
    if appointment is None:
        raise HTTPException(404)
    return appointment


async def update_reminder(session: AsyncSession, appointment: Appointment) -> None:
    entity = ("appointment", appointment.id)
    await acancel(session, entity=entity, template="REMINDER", free_sent_keys=True)
    if not appointment.is_cancelled and appointment.starts_at > datetime.now(UTC):
        await aenqueue(
            session,
            to=appointment.email,
            template="REMINDER",
            parameters={"starts_at": appointment.starts_at.astimezone(UTC)},
            send_at=appointment.starts_at - timedelta(days=1),
            expires_at=appointment.starts_at,
            entity=entity,
        )


@app.post("/appointments", status_code=201)
async def book(email: Annotated[EmailStr, Body()], starts_at: StartsAt, session: Session) -> dict[str, int]:
    appointment = Appointment(email=email, starts_at=starts_at)
    session.add(appointment)
    await session.flush()  # gives the appointment its id
    await update_reminder(session, appointment)
    await session.commit()
    return {"id": appointment.id}


@app.patch("/appointments/{appointment_id}", status_code=204)
async def move(appointment_id: int, starts_at: StartsAt, session: Session) -> None:
    appointment = await get_appointment(session, appointment_id)
    appointment.starts_at = starts_at
    await update_reminder(session, appointment)
    await session.commit()


@app.delete("/appointments/{appointment_id}", status_code=204)
async def cancel(appointment_id: int, session: Session) -> None:
    appointment = await get_appointment(session, appointment_id)
    appointment.is_cancelled = True
    await update_reminder(session, appointment)
    await session.commit()


@app.get("/appointments/{appointment_id}")
async def show(appointment_id: int, session: Session) -> dict[str, object]:
    appointment = await get_appointment(session, appointment_id)
    reminders = await aget_email_statuses(
        session, entities=[("appointment", appointment.id)], template="REMINDER", latest=True
    )
    return {"starts_at": appointment.starts_at, "reminder": reminders[0].state if reminders else None}
